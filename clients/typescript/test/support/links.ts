/** Relays the TCP connections between servers, and can delay them. It relays no UDP, so the servers use only TCP. */

import { once } from "node:events";
import { connect, createServer, type Server, type Socket } from "node:net";
import { setTimeout } from "node:timers/promises";

export class Links {
  delayMs = 0;
  readonly #listeners: Server[] = [];

  /** Returns `port`, which then leads to the port `to`. */
  async add(port: number, to: number): Promise<number> {
    const listener = createServer({ noDelay: true }, (near) => {
      const far = connect({ host: "127.0.0.1", port: to, noDelay: true });
      this.#relay(near, far);
      this.#relay(far, near);
    });
    this.#listeners.push(listener);
    await once(listener.listen(port, "127.0.0.1"), "listening");
    return port;
  }

  close(): void {
    for (const listener of this.#listeners) listener.close();
  }

  #relay(from: Socket, to: Socket): void {
    // The chain keeps the order when the delay changes.
    let sent: Promise<unknown> = Promise.resolve();
    from.on("data", (bytes) => {
      sent = Promise.all([sent, this.delayMs > 0 && setTimeout(this.delayMs)]).then(() => to.write(bytes));
    });
    from.on("error", () => to.destroy()).on("close", () => to.destroy());
  }
}
