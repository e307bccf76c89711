/** One real server without a cluster, whose data folder can be kept in a file. */

import { type ChildProcess, execFile, spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { promisify } from "node:util";
import { ENVIRONMENT, freePort, KNOT } from "./cluster.js";
import { origin } from "./site.js";

const run = promisify(execFile);

export class Standalone {
  private constructor(
    readonly url: string,
    readonly token: string,
    private readonly data: string,
    private readonly child: ChildProcess,
  ) {}

  /** `archive` is a file that {@link pack} has written. Without it, the server is new. */
  static async start(archive?: string): Promise<Standalone> {
    const folder = mkdtempSync(join(process.cwd(), "standalone-"));
    const data = join(folder, "data");
    mkdirSync(data, { mode: 0o700 });
    if (archive !== undefined) await run("tar", ["--extract", "--no-same-owner", "--file", archive, "-C", data]);

    const token = randomBytes(32).toString("base64url");
    writeFileSync(join(data, "admin.token"), token, { mode: 0o600 });
    const listen = `127.0.0.1:${await freePort()}`;
    const config = `
      [server]
      name = "standalone"
      zone = "au"
      listen = "${listen}"
      data_dir = ${JSON.stringify(data)}
      cors_origins = ["${origin}"]
      accounts.argon2_memory_kib = 8
      spaces.runtime = "none"`;
    const file = join(folder, "knot.toml");
    writeFileSync(file, config, { mode: 0o600 });

    const child = spawn(KNOT, ["server", "--config", file], { env: ENVIRONMENT, stdio: "ignore" });
    process.on("exit", () => child.kill("SIGKILL"));
    const url = `http://${listen}`;
    const env = { ...ENVIRONMENT, HOME: folder, XDG_CONFIG_HOME: folder, KNOT_TOKEN: token };
    await run(KNOT, ["wait", "--timeout", "120s", "--server", url], { env });
    return new Standalone(url, token, data, child);
  }

  async kill(): Promise<void> {
    if (this.child.kill("SIGKILL")) await once(this.child, "exit");
  }

  /** Kills the server, and writes its data folder to `archive`. */
  async pack(archive: string): Promise<void> {
    await this.kill();
    const omitted = ["--exclude", "admin.token", "--exclude", "knot.lock"];
    await run("tar", ["--create", "--gzip", ...omitted, "--file", archive, "-C", this.data, "."]);
  }
}
