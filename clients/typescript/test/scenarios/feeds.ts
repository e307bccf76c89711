import { field } from "knot-client";
import { collect, equal, EVERYWHERE, fails, fill, readUntil, type Scenarios } from "./rig.js";

export const feeds: Scenarios = {
  "a feed sends a snapshot, then changes, leaves and deletes": async ({ docs, urls, signal }) => {
    const todos = docs(urls[0]);
    await todos.put("a", { done: false });
    await todos.put("other", { done: true });
    const feed = await todos.changes({ where: field("done").eq(false) }, { signal });
    equal(await readUntil(feed, "snapshot-end"), ["change a", "snapshot-end"]);
    const { etag } = await todos.put("b", { done: false });
    equal((await feed[Symbol.asyncIterator]().next()).value, {
      type: "change",
      key: "b",
      etag,
      value: { done: false },
    });
    await todos.merge("a", { done: true });
    await todos.delete("b");
    equal(await readUntil(feed, "delete b"), ["leave a", "delete b"]);
    const rest = collect(feed);
    feed.close();
    equal(await rest, []);
  },

  "a feed resumes from its position, and resets on another server": async ({ docs, urls, signal }) => {
    const todos = docs(urls[0]);
    await todos.put("a", {}, EVERYWHERE);
    const first = await todos.changes({ since: "now" }, { signal });
    await todos.put("b", {}, EVERYWHERE);
    await todos.put("c", {}, EVERYWHERE);
    equal(await readUntil(first, "change b"), ["snapshot-end", "change b"]);
    const resumed = await todos.changes({ since: first.position }, { signal });
    equal(await readUntil(resumed, "snapshot-end"), ["change c", "snapshot-end"]);
    const elsewhere = await docs(urls[1]).changes({ since: first.position }, { signal });
    equal(await readUntil(elsewhere, "snapshot-end"), ["reset", "change a", "change b", "change c", "snapshot-end"]);
  },

  "a feed that is cut in mid-event has no gap and no duplicate": async ({ control, docs, urls, signal }) => {
    const keys = await fill(docs(urls[0]), 20);
    const proxy = await control.proxy(urls[0]);
    await control.fault(proxy, { eventsPerFeed: 8 });
    const events = await readUntil(await docs(proxy).changes({}, { signal }), "snapshot-end");
    equal(
      events.filter((event) => event.startsWith("change")).sort(),
      keys.map((key) => `change ${key}`),
    );
    equal(
      events.filter((event) => !event.startsWith("change")),
      ["interrupted", "interrupted", "snapshot-end"],
    );
  },

  "a feed reads any framing, and resumes after a reset without an id": async ({ control, docs, urls, signal }) => {
    const proxy = await control.proxy(urls[0]);
    const body = [
      ": comment\r\nevent:change\r\nid: x-1\r\n",
      'data: {"scope": "global", "key": "é😀",\r\ndata: "etag": "e", "deleted": false}\r\n\r\n',
      "event: of-a-later-release\rdata: ?\r\r",
      'event: reset\ndata: {"reason": "too slow"}\n\n',
    ].join("");
    await control.fault(proxy, { answer: { status: 200, type: "text/event-stream", body } });
    const feed = await docs(proxy).changes({}, { signal });
    equal(await readUntil(feed, "interrupted"), ["change é😀", "interrupted"]);
    await readUntil(feed, "change é😀");
    equal(
      (await control.seen(proxy)).map(({ url }) => url.endsWith("since=x-1")),
      [false, true],
    );
  },

  "a feed ends with an error after its last reconnection": async ({ control, docs, urls }) => {
    const proxy = await control.proxy(urls[0]);
    const feed = await docs(proxy).changes({}, { reconnectsMax: 2 });
    await readUntil(feed, "snapshot-end");
    await control.fault(proxy, { isDown: true });
    await control.cutFeeds(proxy);
    await fails("unavailable", () => collect(feed));
    await fails("unavailable", () => docs(proxy).changes());
  },

  "a signal ends a feed with its reason": async ({ docs, urls }) => {
    const cancel = new AbortController();
    const feed = await docs(urls[0]).changes({}, { signal: cancel.signal });
    await readUntil(feed, "snapshot-end");
    const rest = collect(feed).catch((reason: unknown) => reason);
    cancel.abort("enough");
    equal(await rest, "enough");
  },
};
