// Supplies what the page uses and its oldest browsers lack. Those are iOS 14 and Chrome 80.
// scripts/old_browsers.js checks that the page uses nothing else that is newer. So a class marks its private members
// with an underscore, since those browsers cannot parse a # there.

function supply(owner, name, value) {
  if (!(name in owner)) Object.defineProperty(owner, name, { value, writable: true, configurable: true });
}

// biome-ignore lint/suspicious/noPrototypeBuiltins: this is what stands in for Object.hasOwn
supply(Object, "hasOwn", (object, name) => Object.prototype.hasOwnProperty.call(object, name));

supply(Element.prototype, "replaceChildren", function (...children) {
  this.textContent = "";
  this.append(...children);
});

supply(TextEncoder.prototype, "encodeInto", function (text, target) {
  let [read, written] = [0, 0];
  for (const character of text) {
    const bytes = this.encode(character);
    if (written + bytes.length > target.length) break;
    target.set(bytes, written);
    read += character.length;
    written += bytes.length;
  }
  return { read, written };
});

// style.css keeps taps from an element with this attribute.
if (!("inert" in HTMLElement.prototype)) {
  Object.defineProperty(HTMLElement.prototype, "inert", {
    get() {
      return this.hasAttribute("inert");
    },
    set(isInert) {
      this.toggleAttribute("inert", isInert);
    },
  });
}
