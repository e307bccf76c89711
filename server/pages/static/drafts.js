// Keeps unsaved input in localStorage, per user and form. Secrets are never stored.
// A draft is offered when its form reopens, and removed after a save.
"use strict";
(() => {
  const user = document.body.dataset.user;
  const PREFIX = "knot-draft:";
  const SENT = "knot-sent";
  const PAUSE_MS = 300;
  const DAYS_MAX = 30;
  const DAY_MS = 86_400_000;

  const stored = () =>
    Object.keys(localStorage)
      .filter((key) => key.startsWith(PREFIX))
      .map((key) => ({ key, at: Number(localStorage.getItem(key).split("\n", 1)[0]) }))
      .sort((one, other) => one.at - other.at);

  /** Evicts the oldest drafts when storage is full. */
  const keep = (key, text) => {
    for (;;) {
      try {
        return localStorage.setItem(key, text);
      } catch {
        const oldest = stored().find((draft) => draft.key !== key);
        if (!oldest) return localStorage.removeItem(key);
        localStorage.removeItem(oldest.key);
      }
    }
  };

  const isSecret = (field) => field.type === "password" || field.type === "file" || "secret" in field.dataset;
  const fieldsOf = (form) => [...form.elements].filter((field) => field.name && field.type !== "submit" && !isSecret(field));
  const isTicked = (field) => field.type === "checkbox" || field.type === "radio";
  const read = (form) =>
    fieldsOf(form)
      .filter((field) => !field.disabled && field.tagName !== "FIELDSET" && field.tagName !== "BUTTON")
      .filter((field) => !isTicked(field) || field.checked)
      .map((field) => [field.name, field.value]);
  const hidden = (form) => new Set(fieldsOf(form).filter((field) => field.type === "hidden").map((field) => field.name));
  /** User input, without internal fields. */
  const typed = (form, fields) => {
    const names = hidden(form);
    return JSON.stringify(fields.filter(([name]) => !names.has(name) && !name.startsWith("choice:")));
  };

  const fill = (form, fields) => {
    for (const name of new Set(fieldsOf(form).map((field) => field.name))) {
      if (name.startsWith("choice:")) continue;
      const values = fields.filter(([known]) => known === name).map(([, value]) => value);
      const inputs = () => fieldsOf(form).filter((field) => field.name === name);
      if (isTicked(inputs()[0])) {
        for (const box of inputs()) box.checked = values.includes(box.value);
        continue;
      }
      // Recreate added rows.
      while (inputs().length < values.length) {
        const row = inputs().at(-1).closest(".row-of");
        if (!row) break;
        row.after(row.cloneNode(true));
      }
      for (const [at, input] of inputs().entries()) if (at < values.length) input.value = values[at];
    }
    for (const area of form.querySelectorAll("textarea")) area.dispatchEvent(new Event("input", { bubbles: true }));
  };

  const offer = (form, key, { at, fields }) => {
    const note = document.createElement("div");
    note.className = "note warn row";
    note.setAttribute("role", "status");
    const text = document.createElement("span");
    text.textContent = `You have an unsaved draft from ${new Date(at).toLocaleString()}.`;
    const button = (title, act) => {
      const made = document.createElement("button");
      made.type = "button";
      made.textContent = title;
      made.addEventListener("click", () => {
        note.remove();
        act();
      });
      return made;
    };
    const restore = button("Restore draft", () => {
      const around = form.closest("details");
      if (around) around.open = true;
      fill(form, fields);
      form.querySelector("textarea, input:not([type=hidden])")?.focus();
    });
    note.append(text, restore, button("Discard draft", () => localStorage.removeItem(key)));
    (form.closest("details") ?? form).before(note);
  };

  const follow = (form, sent) => {
    const key = `${PREFIX}${user}:${form.getAttribute("action")}${form.dataset.draft}`;
    const asOpened = typed(form, read(form));
    // Input redisplayed after an error is also unsaved.
    const isSaved = !document.getElementById("problem");
    // New input must not overwrite an earlier draft.
    let own = key;
    const parse = (text) => JSON.parse(text.slice(text.indexOf("\n") + 1));
    // Keep the draft's base version until the conflict is resolved,
    // so that restoring the draft prompts again.
    const text = localStorage.getItem(key);
    const asked = sent === key && text && form.querySelector('[name^="choice:"]');
    const version = new Map(asked ? parse(text).filter(([name]) => hidden(form).has(name)) : []);
    const current = () => read(form).map(([name, value]) => [name, version.get(name) ?? value]);
    // After a conflict or error, the form already contains the input.
    if (sent === key) keep(key, `${Date.now()}\n${JSON.stringify(current())}`);
    for (const known of sent === key ? [] : [key, `${key}+`]) {
      const text = localStorage.getItem(known);
      if (!text) continue;
      const fields = parse(text);
      if (typed(form, fields) !== asOpened) {
        offer(form, known, { at: Number(text.split("\n", 1)[0]), fields });
        own = `${key}+`;
      } else if (isSaved) localStorage.removeItem(known);
    }
    let waiting = null;
    const store = () => {
      clearTimeout(waiting);
      waiting = null;
      const fields = current();
      if (isSaved && typed(form, fields) === asOpened) localStorage.removeItem(own);
      else keep(own, `${Date.now()}\n${JSON.stringify(fields)}`);
    };
    form.addEventListener("input", (event) => {
      if (event.isTrusted) waiting ??= setTimeout(store, PAUSE_MS);
    });
    form.addEventListener("submit", (event) => {
      const action = event.submitter?.name === "action" ? event.submitter.value : "save";
      if (waiting) store();
      if (action === "save") sessionStorage.setItem(SENT, key);
    });
    addEventListener("pagehide", () => { if (waiting) store(); });
  };

  try {
    const sent = sessionStorage.getItem(SENT);
    const isDone = document.querySelector("[data-done]") !== null;
    // An expired session leads through the login page.
    if (user && sent) {
      sessionStorage.removeItem(SENT);
      if (isDone) for (const key of [sent, `${sent}+`]) localStorage.removeItem(key);
    }
    for (const { key, at } of stored()) if (!(Date.now() - at < DAYS_MAX * DAY_MS)) localStorage.removeItem(key);
    if (user) for (const form of document.querySelectorAll("form[data-draft]")) follow(form, isDone ? null : sent);
  } catch (error) {
    // Storage is unavailable, so drafts are disabled.
    if (!(error instanceof DOMException)) throw error;
  }
})();
