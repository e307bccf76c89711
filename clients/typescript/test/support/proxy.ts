/** A round-robin balancer on loopback that can lose responses, cut feeds, and answer by itself. */

import { once } from "node:events";
import { createServer, type IncomingMessage, request, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import type { Fault, Seen } from "../scenarios/rig.js";

export class Proxy {
  fault: Fault = {};
  /** Every request except a browser's preflights. */
  readonly seen: Seen[] = [];
  /** What the servers have sent in all feeds. */
  feedBytes = 0;
  readonly #server = createServer((incoming, outgoing) => this.#serve(incoming, outgoing));
  readonly #feeds = new Set<ServerResponse>();
  #turn = 0;

  constructor(
    public upstreams: string[],
    readonly kill: (upstream: string) => Promise<void>,
  ) {}

  async listen(): Promise<string> {
    await once(this.#server.listen(0, "127.0.0.1"), "listening");
    return `http://127.0.0.1:${(this.#server.address() as AddressInfo).port}`;
  }

  get openFeeds(): number {
    return this.#feeds.size;
  }

  cutFeeds(): void {
    for (const feed of this.#feeds) feed.destroy();
  }

  close(): void {
    this.#server.close().closeAllConnections();
  }

  #serve(incoming: IncomingMessage, outgoing: ServerResponse): void {
    const { method = "", url = "", headers } = incoming;
    const fault = method === "OPTIONS" ? {} : this.fault;
    const isWrite = isWriting({ method, url });
    if (method !== "OPTIONS") {
      this.#turn++;
      this.seen.push({
        method,
        url,
        causal: String(headers["knot-causal"] ?? ""),
        key: headers["idempotency-key"]?.toString(),
      });
    }
    if (fault.isDown) return void outgoing.destroy();
    if (fault.hangs) return;
    if (fault.lacksRoute === url) return void answer(outgoing, { status: 404, body: '{"error":"no route","hint":""}' });
    if (fault.answer) return void answer(outgoing, fault.answer);
    const upstream = String(this.upstreams[this.#turn % this.upstreams.length]);
    const forwarded = request(upstream + url, { method, headers, agent: false }, (response) => {
      response.on("error", () => outgoing.destroy());
      if (isWrite && fault.writes === "kill-server") return void this.kill(upstream).then(() => outgoing.destroy());
      if (isWrite && fault.writes === "lose-response") return void outgoing.destroy();
      outgoing.writeHead(response.statusCode ?? 502, response.headers);
      if (isWrite && fault.writes === "halve-response") return void outgoing.write("{", () => outgoing.destroy());
      const isFeed = response.headers["content-type"] === "text/event-stream";
      if (isFeed) this.#feeds.add(outgoing);
      if (isFeed) response.on("data", (chunk: Buffer | string) => (this.feedBytes += chunk.length));
      const count = fault.eventsPerFeed ?? fault.stallsAfterEvents;
      if (isFeed && count !== undefined) truncate(response, outgoing, count, fault.eventsPerFeed !== undefined);
      else response.pipe(outgoing);
    });
    forwarded.on("error", () => outgoing.destroy());
    outgoing.on("close", () => {
      this.#feeds.delete(outgoing);
      forwarded.destroy();
    });
    incoming.pipe(forwarded);
  }
}

export function isWriting({ method, url }: Pick<Seen, "method" | "url">): boolean {
  return method !== "GET" && url !== "/api/feeds";
}

/** Writes one byte at a time, so that characters and line breaks straddle chunks. */
async function answer(outgoing: ServerResponse, { status, type, body }: NonNullable<Fault["answer"]>): Promise<void> {
  outgoing.writeHead(status, { "content-type": type ?? "application/json", "access-control-allow-origin": "*" });
  for (const byte of Buffer.from(body)) await new Promise((resolve) => outgoing.write(Buffer.of(byte), resolve));
  outgoing.end();
}

/** Passes `count` events. With `ends`, the response then ends in the middle of the next. */
function truncate(response: IncomingMessage, outgoing: ServerResponse, count: number, ends: boolean): void {
  let [rest, passed] = ["", 0];
  response.setEncoding("utf8").on("data", (text: string) => {
    const events = (rest + text).split("\n\n");
    rest = events.pop() ?? "";
    for (const event of events) {
      if (passed < count) outgoing.write(`${event}\n\n`);
      if (passed++ === count && ends) outgoing.end(event.slice(0, -5));
    }
  });
}
