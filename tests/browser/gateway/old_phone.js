// Makes a current browser lack the APIs that iOS 14.0 or Chrome 80 lacks. scripts/old_browsers.js lists them as `absent`.

({ absent, hasRecorder }) => {
  const { AudioContext: Live, OfflineAudioContext: Offline } = globalThis;
  globalThis.webkitAudioContext = Live;
  globalThis.webkitOfflineAudioContext = class extends Offline {
    constructor(channels, length, rate) {
      if (rate < 44_100) throw new DOMException("The string did not match the expected pattern.", "SyntaxError");
      super(channels, length, rate);
    }

    decodeAudioData(bytes, onSuccess, onFailure) {
      super.decodeAudioData(bytes).then(onSuccess, onFailure);
    }
  };
  for (const name of ["showModal", "show", "close", "open", "returnValue"]) delete HTMLDialogElement.prototype[name];
  if (!hasRecorder) delete globalThis.MediaRecorder;

  const neededByTests = ["BigInt64Array", "BigUint64Array", "stats"];
  const owners = { "": globalThis, Window: globalThis, TypedArray: Object.getPrototypeOf(Int8Array) };
  for (const { owner, name, isStatic } of absent.filter(({ name }) => !neededByTests.includes(name))) {
    const whole = owners[owner] ?? globalThis[owner] ?? {};
    // Only for the web's interfaces does the list say whether a member is static.
    if (!isStatic && whole.prototype) delete whole.prototype[name];
    delete whole[name];
  }
};
