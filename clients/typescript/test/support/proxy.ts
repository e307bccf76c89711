/** A round-robin balancer on loopback that can lose responses, cut feeds, and answer by itself. */

import { once } from "node:events";
import { createServer, type IncomingMessage, request, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import type { Fault, Seen } from "../scenarios/rig.js";

export class Proxy {
  fault: Fault = {};
  /** Every request except a browser's preflights. */
  readonly seen: Seen[] = [];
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

  cutFeeds(): void {
    for (const feed of this.#feeds) feed.destroy();
  }

  close(): void {
    this.#server.close().closeAllConnections();
  }

  #serve(incoming: IncomingMessage, outgoing: ServerResponse): void {
    const { method = "", url = "", headers } = incoming;
    const fault = method === "OPTIONS" ? {} : this.fault;
    const isWrite = method !== "GET";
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
      if (isFeed && fault.eventsPerFeed !== undefined) truncate(response, outgoing, fault.eventsPerFeed);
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

/** Writes one byte at a time, so that characters and line breaks straddle chunks. */
async function answer(outgoing: ServerResponse, { status, type, body }: NonNullable<Fault["answer"]>): Promise<void> {
  outgoing.writeHead(status, { "content-type": type ?? "application/json", "access-control-allow-origin": "*" });
  for (const byte of Buffer.from(body)) await new Promise((resolve) => outgoing.write(Buffer.of(byte), resolve));
  outgoing.end();
}

/** Passes `count` events, and ends the response in the middle of the next. */
function truncate(response: IncomingMessage, outgoing: ServerResponse, count: number): void {
  let [rest, passed] = ["", 0];
  response.setEncoding("utf8").on("data", (text: string) => {
    const events = (rest + text).split("\n\n");
    rest = events.pop() ?? "";
    for (const event of events) {
      if (passed < count) outgoing.write(`${event}\n\n`);
      if (passed++ === count) outgoing.end(event.slice(0, -5));
    }
  });
}
