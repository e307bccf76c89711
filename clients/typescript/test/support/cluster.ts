/** Three real servers on loopback, in the zones au, gb and us. */

import { type ChildProcess, execFile, spawn } from "node:child_process";
import { randomBytes, randomInt } from "node:crypto";
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, openSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { join } from "node:path";
import { promisify } from "node:util";
import { Links } from "./links.js";

/** Only a failing test waits this long. */
export const DEADLINE_MS = 300_000;
export const ZONES = ["au", "gb", "us"] as const;
export const KNOT = variable("KNOT_BIN");
/** The root of the repository. */
export const SOURCE = variable("KNOT_SOURCE");
/** Without the developer's own settings. */
export const ENVIRONMENT = Object.fromEntries(
  Object.entries(process.env).filter(([name]) => !/^(KNOT_|NODE_TEST_CONTEXT)/.test(name)),
);

const run = promisify(execFile);

function variable(name: string): string {
  const value = process.env[name];
  if (value === undefined) throw new Error(`${name} is not set; start the tests with test/run`);
  return value;
}

const portsGiven = new Set<number>();

/** Below the ephemeral range, so that outgoing connections cannot take a stopped server's port. */
export async function freePort(): Promise<number> {
  for (let tries = 0; tries < 100; tries++) {
    // The Rust tests use the ports from 20,000, and each test file runs in a process with a range of its own.
    const port = 11_000 + (process.pid % 180) * 50 + randomInt(50);
    if (portsGiven.has(port)) continue;
    const [tcp, udp] = [createServer().listen(port, "127.0.0.1"), createSocket("udp4").bind(port, "127.0.0.1")];
    const bound = await Promise.allSettled([once(tcp, "listening"), once(udp, "listening")]);
    await Promise.all([once(tcp.close(), "close"), once(udp.close(), "close")]);
    portsGiven.add(port);
    if (bound.every(({ status }) => status === "fulfilled")) return port;
  }
  throw new Error("no port is free");
}

export class Servers {
  readonly token = randomBytes(32).toString("base64url");
  readonly urls: string[] = [];
  readonly links = new Links();
  /** Settings for the servers that start from now on. */
  variables: Record<string, string> = {};
  readonly #folder = mkdtempSync(join(process.cwd(), "servers-"));
  readonly #running = new Map<number, ChildProcess>();

  /**
   * `withLinks` leads all traffic between the servers through {@link links}. With `isSplit`, the third server has the
   * cluster's key, but never meets the other two.
   */
  static async start({
    origins = [] as string[],
    withLinks = false,
    isSplit = false,
    variables = {},
  } = {}): Promise<Servers> {
    const servers = new Servers();
    servers.variables = variables;
    process.on("exit", () => servers.#running.forEach((child) => child.kill("SIGKILL")));
    const key = (await run(KNOT, ["genkey"])).stdout.trim();
    const [bound, peers] = [[] as number[], [] as string[]];
    while (bound.length < ZONES.length) bound.push(await freePort());
    for (const port of bound)
      peers.push(`127.0.0.1:${withLinks ? await servers.links.add(await freePort(), port) : port}`);
    const sides = isSplit ? [[0, 1], [2]] : [[0, 1, 2]];
    for (const [index, zone] of ZONES.entries()) {
      const known = sides.find((side) => side.includes(index))?.map((peer) => peers[peer]);
      const [listen, data] = [`127.0.0.1:${await freePort()}`, join(servers.#folder, zone)];
      servers.urls.push(`http://${listen}`);
      mkdirSync(data, { mode: 0o700 });
      writeFileSync(join(data, "admin.token"), servers.token, { mode: 0o600 });
      const config = `
        [server]
        name = "${zone}"
        zone = "${zone}"
        listen = "${listen}"
        data_dir = ${JSON.stringify(data)}
        cors_origins = ${JSON.stringify(origins)}
        accounts.argon2_memory_kib = 8
        spaces.runtime = "none"
        [server.cluster]
        key = "${key}"
        bind_addr = "127.0.0.1:${String(bound[index])}"
        advertise_addr = "${String(peers[index])}"
        peers = ${JSON.stringify(known)}`;
      writeFileSync(servers.#file(index, "toml"), config, { mode: 0o600 });
    }
    await Promise.all(sides.map((side) => servers.revive(side, true)));
    return servers;
  }

  async kill(index: number): Promise<void> {
    const child = this.#running.get(index);
    this.#running.delete(index);
    if (child?.kill("SIGKILL")) await once(child, "exit");
  }

  /** The server keeps its connections and accepts new ones, but never answers. */
  freeze(index: number): void {
    this.#running.get(index)?.kill("SIGSTOP");
  }

  /** Starts or thaws these servers, and waits until they are ready. With `isWhole`, also until they agree. */
  async revive(indexes: number[], isWhole = indexes.length === ZONES.length): Promise<void> {
    for (const index of indexes) {
      if (this.#running.get(index)?.kill("SIGCONT")) continue;
      const log = openSync(this.#file(index, "log"), "a");
      const command = ["server", "--config", this.#file(index, "toml")];
      const env = { ...ENVIRONMENT, ...this.variables };
      this.#running.set(index, spawn(KNOT, command, { env, stdio: ["ignore", log, log] }));
    }
    const wanted = isWhole ? ["--in-sync", "--servers", String(indexes.length)] : [];
    const env = { ...ENVIRONMENT, HOME: this.#folder, XDG_CONFIG_HOME: this.#folder, KNOT_TOKEN: this.token };
    const urls = indexes.map((index) => this.urls[index]).join();
    await run(KNOT, ["wait", "--timeout", "120s", "--server", urls, ...wanted], { env }).catch((cause: unknown) => {
      const logs = indexes.map((index) => readFileSync(this.#file(index, "log"), "utf8").slice(-2000));
      throw new Error(`the servers are not ready:\n${logs.join("\n")}`, { cause });
    });
  }

  async stop(): Promise<void> {
    await Promise.all([...this.#running.keys()].map((index) => this.kill(index)));
    this.links.close();
    rmSync(this.#folder, { recursive: true });
  }

  #file(index: number, extension: string): string {
    return join(this.#folder, `${index}.${extension}`);
  }
}
