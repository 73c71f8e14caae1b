// Does the work of too_old.js in a browser that does not even know modules. No other browser loads this file.

document.getElementById("too-old").hidden = false;
document.querySelector("main").hidden = true;
