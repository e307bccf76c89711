/** Three servers and two users for the tests of the offline mirror. `KNOT_TEST_SEEDS=7,8` chooses seeds. */

import { createHash } from "node:crypto";
import { after } from "node:test";
import { Client, type Login } from "knot-client";
import { PASSWORD } from "../scenarios/rig.js";
import { Servers } from "./cluster.js";
import { origin, site } from "./site.js";

export const SEEDS = (
  process.env.KNOT_TEST_SEEDS ?? (process.env.KNOT_TEST_CASES === "all" ? "1,2,3,4,5,6" : "1")
).split(",");

export const servers = await Servers.start({ origins: [origin], withLinks: true });
export const admin = new Client({ servers: servers.urls, token: servers.token });
after(async () => {
  site.close().closeAllConnections();
  await servers.stop();
});

/** Without a grant, the user has only what others share. Returns the id of the user's role. */
export async function createUser(name: string, ...collections: string[]): Promise<string> {
  const grants = collections.map((collection) => ({ collection, access: "write", share: true }));
  const { role_id } = await admin.call<{ role_id: string }>("POST", "/api/roles", { name, grants });
  await admin.call("POST", "/api/users", { username: name, password: PASSWORD, roles: [role_id] });
  return role_id;
}

/** Returns once every server knows the session. */
export async function logIn(name: string): Promise<Login> {
  const client = new Client({ servers: servers.urls, causalToken: admin.shortCausalToken() });
  const login = await client.login(name, PASSWORD);
  for (const url of servers.urls) {
    await new Client({ servers: [url], token: login.token, causalToken: client.causalToken() }).shares();
  }
  return login;
}

await Promise.all([createUser("ann", "c*", "todos"), createUser("bob")]);
export const [ann, bob] = await Promise.all([logIn("ann"), logIn("bob")]);
export const clientOf = ({ token }: Login) => new Client({ servers: servers.urls, token });

/** Returns a function that picks one of its arguments, as the seed determines. */
export function picker(seed: string): <T>(...choices: T[]) => T {
  let draws = 0;
  return <T>(...choices: T[]) =>
    choices[createHash("sha256").update(`${seed}/${draws++}`).digest().readUInt32BE() % choices.length] as T;
}
