// Checks that the page for phones uses only what its oldest browsers have, according to esbuild and MDN's data.
//
//     node scripts/old_browsers.js [FOLDER]  list what the page, or the files in FOLDER, must not use
//     node scripts/old_browsers.js --absent  print as JSON the APIs that those browsers lack, for a test to delete
//
// APIs are recognized by name. So this misses a new method that has the name of an old one, which only that test finds.

"use strict";

const fs = require("node:fs");
const path = require("node:path");
const esbuild = require("esbuild");
/** @type {any} */
const data = require("@mdn/browser-compat-data");

const PAGE = path.resolve(__dirname, "../node/hydra_node/gateway/static");
const OLDEST = { chrome_android: 80, safari_ios: 14 };
const NEWEST = { chrome_android: Infinity, safari_ios: Infinity };
// Both browsers have these. esbuild would rewrite them for bugs in forms that the page does not use, or for newer Unicode.
const SYNTAX = {
  target: ["chrome80", "ios14"],
  supported: { "optional-chain": true, destructuring: true, "regexp-unicode-property-escapes": true },
};

/** What any script may use, because compatibility.js or dom.js supplies it. */
const SUPPLIED = ["replaceChildren", "encodeInto", "hasOwn", "showModal", "inert"];

/** Properties of the page's own objects and its libraries, which new APIs happen to have too. */
const OWN_NAMES = ["address", "bytes", "cause", "finished", "fromHex", "getPublicKey", "number", "role", "toHex"];

/** What a file uses only after a check, or only to compute, which compute/offer.js allows only in a newer browser. */
const GUARDED = {
  "compute/connection.js": ["throwIfAborted"],
  "compute/offer.js": ["timeout"],
  "compute/screen.js": ["exitFullscreen", "fullscreenElement", "requestFullscreen", "wakeLock"],
  "compute/section.js": ["hardwareConcurrency"],
  "data/brief.js": ["DisplayNames"],
  "data/section.js": ["persist", "storage"],
  "exact/files.js": ["DecompressionStream", "timeout"],
  "exact/machine.js": ["SharedArrayBuffer", "hardwareConcurrency"],
  "exact/thread.js": ["Atomics"],
  "vendor/viem.js": ["setBigUint64"],
};

/** CSS properties whose absence changes only the looks. */
const COSMETIC = ["accent-color", "aspect-ratio", "color-scheme", "cursor"];

/** Return whether all `browsers` have a feature of MDN's data, under its standard name. */
function isIn(browsers, feature) {
  return Object.entries(browsers).every(([browser, version]) =>
    [feature.__compat.support[browser]].flat().some((range) => {
      const isStandard = !(range.prefix || range.alternative_name || range.flags);
      const isRemoved = parseFloat(range.version_removed) <= version;
      return isStandard && !isRemoved && parseFloat(String(range.version_added).replace("≤", "")) <= version;
    }),
  );
}

/** Return each global and each member of one, with its `feature` in MDN's data. */
function listApis() {
  const globals = Object.entries({ ...data.api, ...data.javascript.builtins }).filter(([, each]) => each.__compat);
  return globals.flatMap(([owner, whole]) => {
    // Members of an absent interface cannot be reached. Names with an underscore describe behavior, such as an event.
    const members = isIn(OLDEST, whole) ? Object.keys(whole).filter((name) => /^[a-z\d]+(_static)?$/i.test(name)) : [];
    const own = members.filter((name) => name !== owner && whole[name].__compat);
    return [
      { owner: "", name: owner, isStatic: false, feature: whole },
      ...own.map((name) => ({
        owner,
        name: name.replace("_static", ""),
        isStatic: /_static/.test(name),
        feature: whole[name],
      })),
    ];
  });
}

const APIS = listApis();
const ABSENT = APIS.filter(({ feature }) => !isIn(OLDEST, feature));
const OLD_NAMES = new Set(APIS.filter(({ feature }) => isIn(OLDEST, feature)).map(({ name }) => name));

function* checkScript(file, source) {
  const options = { minifyWhitespace: true, legalComments: /** @type {"none"} */ ("none") };
  const { code } = esbuild.transformSync(source, options);
  try {
    if (esbuild.transformSync(source, { ...options, ...SYNTAX }).code !== code) yield "syntax such as #private or ??=";
  } catch (error) {
    yield error.errors[0].text; // esbuild cannot rewrite everything, such as an await outside of a function
  }
  const withoutTexts = code.replace(/"(\\.|[^"\\\n])*"/g, '""');
  const words = new Set(withoutTexts.match(/\w+/g));
  const allowed = [...SUPPLIED, ...OWN_NAMES, ...(GUARDED[file] ?? [])];
  for (const { owner, name, isStatic, feature } of ABSENT) {
    // The many APIs that only one browser has would collide with the page's own names.
    if (!words.has(name) || allowed.includes(name) || !isIn(NEWEST, feature)) continue;
    const isGlobal = ["", "Window"].includes(owner);
    const holder = ["Crypto", "Document", "Navigator"].includes(owner) ? owner.toLowerCase() : owner;
    const receiver = isStatic || OLD_NAMES.has(name) ? `\\b${holder}\\.` : "\\.";
    const use = isGlobal ? `(?<![\\w.])${name}[.(]|new ${name}\\b` : `${receiver}${name}\\b`;
    if (new RegExp(use).test(withoutTexts)) yield name;
  }
}

function* checkStyle(source) {
  // A block under @supports is safe, since an old browser skips it. Otherwise, one unknown selector voids a whole list.
  const css = source.replace(/\/\*.*?\*\//gs, "").replace(/@supports[^{]*\{(?:[^{}]*\{[^{}]*\})*\s*\}/g, "");
  const isAbsent = (feature) => feature && !isIn(OLDEST, feature);
  for (const [, selectors, body] of css.matchAll(/([^{}]+)\{([^{}]*)\}/g)) {
    for (const [, name] of selectors.matchAll(/:([\w-]+)/g)) if (isAbsent(data.css.selectors[name])) yield `:${name}`;
    for (const [, name, value] of body.matchAll(/([\w-]+):\s*([^;]*)/g)) {
      const property = data.css.properties[name];
      if (COSMETIC.includes(name)) continue;
      if (isAbsent(property)) yield name;
      else if (isAbsent(property?.[value.trim()])) yield `${name}: ${value.trim()}`;
      else if (name === "gap" && !/display: grid/.test(body)) yield "gap outside of a grid";
    }
  }
}

function check(folder) {
  const files = fs.readdirSync(folder, { recursive: true }).map((each) => String(each).replaceAll("\\", "/"));
  for (const file of files.filter((each) => /\.(js|css)$/.test(each)).sort()) {
    const source = fs.readFileSync(path.join(folder, file), "utf8");
    for (const fault of new Set(file.endsWith(".css") ? checkStyle(source) : checkScript(file, source))) {
      console.log(`${file}: iOS 14 or Chrome 80 lacks ${fault}`);
      process.exitCode = 1;
    }
  }
}

function main(argument = PAGE) {
  if (argument === "--absent") console.log(JSON.stringify(ABSENT.map(({ feature: _, ...api }) => api)));
  else check(argument);
}

module.exports = { SYNTAX };
if (require.main === module) main(process.argv[2]);
