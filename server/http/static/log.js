// Follows the log on a space's page. Output only ever becomes the text of one element.
"use strict";
(() => {
  const card = document.getElementById("space-log");
  if (!card) return;
  const TAIL_LINES = 500;
  const CHARACTERS_MAX = 200_000;
  const PAINT_MS = 100;
  // Escape sequences, such as colours and titles, and then single control characters except tab and line feed.
  const CONTROLS = /\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b\n]*(?:\x07|\x1b\\)|[\x00-\x08\x0b-\x1f\x7f-\x9f]/g;
  const [button, status, output] = ["button", "[role=status]", "pre"].map((part) => card.querySelector(part));
  let stream = null;
  let isWanted = false;
  let text = "";
  let painting = null;

  const paint = () => {
    painting = null;
    // A reader who has scrolled up keeps their place.
    const isAtEnd = output.scrollHeight - output.scrollTop - output.clientHeight < 8;
    output.textContent = text.replace(/\r(?=[^\r\n])/g, "\n").replace(CONTROLS, "");
    output.hidden = text === "";
    if (isAtEnd) output.scrollTop = output.scrollHeight;
  };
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
    const decoders = {};
    const opened = openStream(card.dataset.spaceId, { type: "logs", follow: true, tail: TAIL_LINES }, {
      onReady: () => { status.textContent = `Following, from the last ${TAIL_LINES} lines.`; },
      onOutput(bytes, source) {
        text = (text + (decoders[source] ??= new TextDecoder()).decode(bytes, { stream: true })).slice(-CHARACTERS_MAX);
        painting ??= setTimeout(paint, PAINT_MS);
      },
      onEnd: ({ error }) => show(null, error ?? (text ? "End of the log. The container has stopped." : "The log is empty.")),
    });
    show(opened, "Connecting…");
  };

  button.addEventListener("click", () => {
    isWanted = !stream;
    if (isWanted) return follow();
    stream.close();
    show(null, "Not following.");
  });
  // Each start has a new container, and so a new log.
  document.body.addEventListener("space-state", ({ detail }) => {
    if (isWanted && detail === "running") follow();
  });
  card.hidden = false;
})();
