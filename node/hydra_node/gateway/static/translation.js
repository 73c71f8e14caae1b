// The page in English. A gateway that was given a translation serves that in place of this file.

export default { language: "en", direction: "ltr", words: {} };
