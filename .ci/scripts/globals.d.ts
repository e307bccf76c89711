// What the vendored scripts and knot.js add to a page.
declare const Terminal: typeof import("@xterm/xterm").Terminal;
declare const FitAddon: typeof import("@xterm/addon-fit");

interface HTMLElementEventMap {
  "space-state": CustomEvent<string>;
}
