// Follows the log on a space's page. Output only ever becomes the text of one element.
"use strict";
(() => {
  const card = document.getElementById("space-log");
  const space = card?.dataset.spaceId;
  if (!card || !space) return;
  const TAIL_LINES = 500;
  const CHARACTERS_MAX = 200_000;
  const PAINT_MS = 100;
  // Escape sequences, such as colours and titles, and then single control characters except tab and line feed.
  // biome-ignore lint/suspicious/noControlCharactersInRegex: it removes them
  const CONTROLS = /\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b\n]*(?:\x07|\x1b\\)|[\x00-\x08\x0b-\x1f\x7f-\x9f]/g;
  const [button, status, output] = /** @type {HTMLElement[]} */ (
    ["button", "[role=status]", "pre"].map((part) => card.querySelector(part))
  );
  /** @type {SpaceStream | null} */
  let stream = null;
  let isWanted = false;
  let text = "";
  let isPaintDue = false;

  const paint = () => {
    isPaintDue = false;
    // A reader who has scrolled up keeps their place.
    const isAtEnd = output.scrollHeight - output.scrollTop - output.clientHeight < 8;
    output.textContent = text.replace(/\r(?=[^\r\n])/g, "\n").replace(CONTROLS, "");
    output.hidden = text === "";
    if (isAtEnd) output.scrollTop = output.scrollHeight;
  };
  /** @type {(next: SpaceStream | null, message: string) => void} */
  const show = (next, message) => {
    stream = next;
    status.textContent = message;
    button.textContent = stream ? "Stop following" : "Follow log";
  };
  const follow = () => {
    stream?.close();
    text = "";
    paint();
    // A character can be split between two messages of one output stream.
    /** @type {Record<number, TextDecoder>} */
    const decoders = {};
    const opened = openStream(space, { type: "logs", follow: true, tail: TAIL_LINES }, {
      onReady: () => { status.textContent = `Following, from the last ${TAIL_LINES} lines.`; },
      onOutput(bytes, source) {
        decoders[source] ??= new TextDecoder();
        text = (text + decoders[source].decode(bytes, { stream: true })).slice(-CHARACTERS_MAX);
        if (!isPaintDue) setTimeout(paint, PAINT_MS);
        isPaintDue = true;
      },
      onEnd: ({ error }) => show(null, error ?? (text ? "End of the log. The container has stopped." : "The log is empty.")),
    });
    show(opened, "Connecting…");
  };

  button.addEventListener("click", () => {
    isWanted = !stream;
    if (!stream) return follow();
    stream.close();
    show(null, "Not following.");
  });
  // Each start has a new container, and so a new log.
  document.body.addEventListener("space-state", ({ detail }) => {
    if (isWanted && detail === "running") follow();
  });
  card.hidden = false;
})();
