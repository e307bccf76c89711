/** Incremental parser of server-sent events (HTML standard, section 9.2.6). */

import { KnotError } from "./error.js";
import { type Exchange, NoResponse, TEXT_LENGTH_MAX } from "./exchange.js";

export interface ServerEvent {
  name: string;
  id?: string;
  data: string;
}

/** The events of a response. */
export class EventStream {
  readonly #exchange: Exchange;
  readonly #parser = new EventParser();

  /** Fails if the response is no stream of events. */
  constructor(exchange: Exchange) {
    this.#exchange = exchange;
    if (exchange.response.headers.get("content-type")?.startsWith("text/event-stream")) return;

    const { server } = exchange;
    exchange.close();
    throw new KnotError("decode", `${server} has sent no stream of events`, { server });
  }

  get server(): string {
    return this.#exchange.server;
  }

  /** The events that the next piece completes. Fails at the end of the stream. */
  async read(silenceMs: number): Promise<ServerEvent[]> {
    const piece = await this.#exchange.read(silenceMs);
    if (piece === undefined) throw new NoResponse(this.server, "broken", "has closed the feed");
    return this.#parser.read(piece);
  }

  close(): void {
    this.#exchange.close();
  }
}

class EventParser {
  #line = "";
  #event: ServerEvent = { name: "", data: "" };
  #isAfterReturn = false;

  /** Returns the events that `piece` completes. */
  read(piece: string): ServerEvent[] {
    if (piece === "") return [];
    const lines = piece.slice(this.#isAfterReturn && piece.startsWith("\n") ? 1 : 0).split(/\r\n|\r|\n/);
    this.#isAfterReturn = piece.endsWith("\r");
    const events: ServerEvent[] = [];
    for (const [at, part] of lines.entries()) {
      this.#line += part;
      if (this.#line.length + this.#event.data.length > TEXT_LENGTH_MAX) {
        throw new KnotError("too-large", "an event of the feed exceeds 128 MiB");
      }
      if (at < lines.length - 1) this.#endLine(events);
    }
    return events;
  }

  #endLine(events: ServerEvent[]): void {
    const [line, event] = [this.#line, this.#event];
    this.#line = "";
    if (line === "") {
      if (event.name !== "") events.push(event);
      this.#event = { name: "", data: "" };
      return;
    }
    const colon = line.includes(":") ? line.indexOf(":") : line.length;
    const [name, value] = [line.slice(0, colon), line.slice(colon + (line[colon + 1] === " " ? 2 : 1))];
    if (name === "event") event.name = value;
    if (name === "id") event.id = value;
    if (name === "data") event.data += event.data === "" ? value : `\n${value}`;
  }
}
