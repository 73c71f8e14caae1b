export const mount = (section) => (section.hidden = true);
