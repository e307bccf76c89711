/** The entry point: servers, credentials and causal tokens. */

import { Collection } from "./collection.js";
import { isFromKnot, KnotError, positive } from "./error.js";
import { type Answer, type CallOptions, Cluster, type Failover, Route } from "./failover.js";
import type { CreatedInvitation, Invitation, NewInvitation } from "./invitations.js";
import { readCreatedInvitation, readInvitations } from "./invitations.js";
import { type BigInts, encodeJson } from "./json.js";
import type { Enrolment, FactorOffer, Login, LoginOptions, SignOn, SignUpOptions } from "./logins.js";
import { returnedCode } from "./logins.js";
import { headerValue } from "./request.js";
import { type Quota, readQuotas } from "./rules.js";
import { type LoginStorage, SavedLogin } from "./saved-login.js";
import type { Shape } from "./shape.js";
import { type NewShare, readShares, type Shares } from "./shares.js";

const TIMEOUT_MS = 30_000;
/** An overloaded server answers `/readyz` after 2 s. */
const READY_TIMEOUT_MS = 3000;

// The fields by which the client recognizes each response.
const SUCCESS: Shape = { status: (status) => status === true };
const LOGIN = { token: "string", user_id: "string" } satisfies Shape;
const ENROLLED: Shape = { ...LOGIN, recovery_codes: ["string"] };
const SIGN_ON: Shape = { url: "string", state: "string", secret: "string" };
const OFFER: Shape = { key: "string", url: "string", qr_svg: "string" };
const INVITED: Shape = { invitation_id: "string", code: "string", url: "string" };
const INVITATIONS: Shape = { invitations: [{ invitation_id: "string" }] };
const SHARE: Shape = { share_id: "string" };
const SHARES: Shape = { given: [SHARE], received: [SHARE] };
const QUOTAS: Shape = { data: [{ collection: "string", documents: "number", bytes: "number" }] };

export interface ClientOptions {
  /** URLs of servers of one cluster, such as `https://knot1.internal:3000`, in order of preference. */
  servers: readonly string[];
  /** An API token, or the token of an earlier login. An admin token is valid only on its own server. */
  token?: string;
  /** Where to keep the login across page loads, such as `localStorage`. The client resumes it unless `token` is set. */
  loginStorage?: LoginStorage;
  /** The writes of another client that this one must see. */
  causalToken?: string;
  /** The time that one server has for a response, and again for its body; 30,000 by default. */
  timeoutMs?: number;
  /** The time that a server has to report that it is ready, when the client chooses one; 3,000 by default. */
  readyTimeoutMs?: number;
  /** Which integers to read as `bigint`; `if-needed` by default. */
  bigints?: BigInts;
  /** Called when the client passes over a server. */
  onFailover?: (failover: Failover) => void;
}

/** A client for one cluster. It fails over between the servers, and reads its own writes on any of them. */
export class Client {
  readonly #route: Route;
  readonly #saved: SavedLogin;

  /** Makes no request. */
  constructor({ servers, token, causalToken = "", bigints = "if-needed", onFailover, ...rest }: ClientOptions) {
    if (!["if-needed", "beyond-safe"].includes(bigints)) {
      throw new KnotError("invalid", 'bigints must be "if-needed" or "beyond-safe"');
    }
    const timeoutMs = positive("timeoutMs", rest.timeoutMs ?? TIMEOUT_MS);
    const readyTimeoutMs = positive("readyTimeoutMs", rest.readyTimeoutMs ?? READY_TIMEOUT_MS);
    const origins = [...new Set(servers.map(origin))];
    if (origins[0] === undefined) throw new KnotError("invalid", "a client needs at least one server");
    const cluster = new Cluster(origins, timeoutMs, readyTimeoutMs, onFailover, bigints);
    this.#saved = new SavedLogin(rest.loginStorage, origins);
    const bearer = token ?? this.#saved.login?.token;
    this.#route = new Route(cluster, origins[0], bearer === undefined ? undefined : headerValue("the token", bearer));
    this.importCausalToken(causalToken);
  }

  /** The URL of the server that gets the next call. */
  get server(): string {
    return this.#route.current;
  }

  /** The login that this client has made or resumed. It may have expired. */
  get currentLogin(): Login | undefined {
    const { login } = this.#saved;
    return login?.token === this.#route.token ? login : undefined;
  }

  collection<T extends object = Record<string, unknown>>(name: string): Collection<T> {
    return new Collection(this.#route, name);
  }

  /** Starts a session, which later calls use. `name` is a username or an email address. Open feeds keep their user. */
  async login(name: string, password: string, { signal, code }: LoginOptions = {}): Promise<Login> {
    const request = { method: "POST", path: "/api/auth", ...json({ email: name, password, code }), signal };
    // A lost attempt leaves at most a session whose token nobody has.
    return this.#adopt(await this.#route.json({ ...request, shape: LOGIN, isRepeatable: true }));
  }

  /** Creates an account, and logs in like {@link login}. If the outcome is unknown, try to log in. */
  async signUp(username: string, password: string, { signal, ...rest }: SignUpOptions = {}): Promise<Login> {
    const body = json({ username, password, email: rest.email, invitation: rest.invitation });
    const request = { method: "POST", path: "/api/auth/signup", ...body, shape: LOGIN, signal };
    return this.#adopt(await this.#route.json(request));
  }

  /**
   * Begins a login at the identity provider. The servers must list `returnTo` in `applications`. With `link`, the login
   * links that account, which loses its password.
   */
  async beginSignOn(
    returnTo: string,
    { link, signal }: CallOptions & { link?: { name: string; password: string; code?: string } } = {},
  ): Promise<SignOn> {
    const account = link && { email: link.name, password: link.password, code: link.code };
    const body = json({ return_to: returnTo, link: account });
    const request = { method: "POST", path: "/api/auth/sso", ...body, shape: SIGN_ON, signal };
    return (await this.#route.json({ ...request, isRepeatable: true })).body as SignOn;
  }

  /** Logs in like {@link login}. `url` is the `location.href` at which the browser has returned. */
  async finishSignOn(begun: SignOn, url: string, { signal }: CallOptions = {}): Promise<Login> {
    const body = json({ secret: begun.secret, code: returnedCode(begun, url) });
    const request = { method: "POST", path: "/api/auth/sso/finish", ...body, signal };
    return this.#adopt(await this.#route.json({ ...request, shape: LOGIN, isRepeatable: true }));
  }

  /** `account` is the label in the authenticator app. */
  async offerFactor(account: string, { signal }: CallOptions = {}): Promise<FactorOffer> {
    const request = { method: "POST", path: "/api/auth/factor/offer", ...json({ account }), shape: OFFER, signal };
    const { body } = await this.#route.json({ ...request, isRepeatable: true });
    const { key, url, qr_svg } = body as { key: string; url: string; qr_svg: string };
    return { key, url, qrSvg: qr_svg };
  }

  /** Makes an offered key the user's second factor, ends the user's sessions, and logs in like {@link login}. */
  async enrolFactor(wanted: Enrolment, { signal }: CallOptions = {}): Promise<Login & { recoveryCodes: string[] }> {
    const { name, password, key, code, currentCode } = wanted;
    const body = json({ email: name, password, key, code, current_code: currentCode });
    const request = { method: "POST", path: "/api/auth/factor", ...body, shape: ENROLLED, signal };
    const answer = await this.#route.json(request);
    return { ...this.#adopt(answer), recoveryCodes: (answer.body as { recovery_codes: string[] }).recovery_codes };
  }

  /** Removes the second factor of this client's user. */
  async removeFactor(password: string, code: string, { signal }: CallOptions = {}): Promise<void> {
    const body = json({ password, code });
    await this.#route.json({ method: "POST", path: "/api/auth/factor/remove", ...body, shape: SUCCESS, signal });
  }

  /** Ends all other sessions of this client's user. */
  async logoutOthers({ signal }: CallOptions = {}): Promise<void> {
    await this.#route.json({ method: "DELETE", path: "/api/sessions", shape: SUCCESS, isRepeatable: true, signal });
  }

  /** Deletes this client's user, if the servers allow that. A user of single sign-on needs a fresh login instead. */
  async deleteAccount(proof: { password?: string; code?: string }, { signal }: CallOptions = {}): Promise<void> {
    await this.#route.json({ method: "POST", path: "/api/auth/delete", ...json(proof), shape: SUCCESS, signal });
    this.#setLogin(undefined);
  }

  #adopt({ body }: Answer): Login {
    const { token, user_id } = body as { token: string; user_id: string };
    this.#setLogin({ token, userId: user_id });
    return { token, userId: user_id };
  }

  #setLogin(login: Login | undefined): void {
    if (login || this.currentLogin) this.#saved.set(login);
    this.#route.token = login?.token;
  }

  /** Ends the session, and with it its feeds. The client forgets the token even if the call fails. */
  async logout({ signal }: CallOptions = {}): Promise<void> {
    const request = { method: "POST", path: "/api/auth/logout", shape: SUCCESS, isRepeatable: true, signal };
    const ended = this.#route.json(request);
    this.#setLogin(undefined);
    await ended.catch((error: unknown) => {
      // The session has expired, or a lost attempt has ended it. A proxy or a joining server cannot know that.
      const last = error instanceof KnotError && error.kind === "outcome-unknown" ? error.cause : error;
      if (!isFromKnot(last) || last.kind !== "unauthenticated" || last.body.auth === "joining") throw error;
    });
  }

  /** Creates an invitation for one visitor. */
  async invite({ expiresInS, ...rest }: NewInvitation = {}, options: CallOptions = {}): Promise<CreatedInvitation> {
    const body = json({ ...rest, expires_in_s: expiresInS });
    const request = { method: "POST", path: "/api/invitations", ...body, shape: INVITED, signal: options.signal };
    return readCreatedInvitation((await this.#route.json(request)).body);
  }

  /** The open invitations. */
  async invitations({ signal }: CallOptions = {}): Promise<Invitation[]> {
    const request = { method: "GET", path: "/api/invitations", shape: INVITATIONS, signal };
    return readInvitations((await this.#route.json(request)).body);
  }

  async revokeInvitation(id: string, { signal }: CallOptions = {}): Promise<void> {
    await this.#route.json({ method: "DELETE", path: `/api/invitations/${recordId(id)}`, shape: SUCCESS, signal });
  }

  /** Shares documents with a user or a group, and returns the share's id. Repeating it creates no second share. */
  async share(share: NewShare, { signal }: CallOptions = {}): Promise<string> {
    const request = { method: "POST", path: "/api/shares", ...json(share), shape: SHARE, isRepeatable: true, signal };
    return ((await this.#route.json(request)).body as { share_id: string }).share_id;
  }

  /** The shares that this client's user has given and received. */
  async shares({ signal }: CallOptions = {}): Promise<Shares> {
    return readShares((await this.#route.json({ method: "GET", path: "/api/shares", shape: SHARES, signal })).body);
  }

  /** Revokes a share that this client's user has given or received. */
  async revokeShare(id: string, { signal }: CallOptions = {}): Promise<void> {
    await this.#route.json({ method: "DELETE", path: `/api/shares/${recordId(id)}`, shape: SUCCESS, signal });
  }

  /** The quotas of this client's user, with what counts against them. */
  async quotas({ signal }: CallOptions = {}): Promise<Quota[]> {
    return readQuotas((await this.#route.json({ method: "GET", path: "/api/quotas", shape: QUOTAS, signal })).body);
  }

  /** Calls any other route that takes and returns JSON. `path` begins with `/api/`, and is already percent-encoded. */
  async call<T = unknown>(
    method: "GET" | "POST" | "PUT" | "PATCH" | "DELETE",
    path: string,
    body?: unknown,
    { signal }: CallOptions = {},
  ): Promise<T> {
    if (!path.startsWith("/api/")) throw new KnotError("invalid", "the path must begin with /api/");
    if (method === "GET" && body !== undefined) throw new KnotError("invalid", "a GET request has no body");
    return (await this.#route.json({ method, path, ...(body !== undefined && json(body)), signal })).body as T;
  }

  /** The writes that this client depends on, for {@link importCausalToken} of another client. It grants no access. */
  causalToken(): string {
    return this.#route.cluster.ledger.export();
  }

  /** Like {@link causalToken}, but only the latest writes, so that it fits a `Knot-Causal` header. */
  shortCausalToken(): string {
    return this.#route.cluster.ledger.exportLatest();
  }

  /** Later calls also wait for the writes of this token. */
  importCausalToken(token: string): void {
    this.#route.cluster.ledger.import(token);
  }

  /** Accepts that earlier writes may be lost. Call it if `behind` persists. */
  dropCausalToken(): void {
    this.#route.cluster.ledger.clear();
  }
}

function recordId(id: string): string {
  if (!/^[0-9a-f]+$/.test(id)) throw new KnotError("invalid", "an id consists of hexadecimal digits");
  return id;
}

function json(value: unknown): { headers: Record<string, string>; body: string } {
  return { headers: { "content-type": "application/json" }, body: encodeJson(value) };
}

/** The error does not quote the URL, which may contain a password. */
function origin(server: string, index: number): string {
  try {
    const url = new URL(server);
    if (["http:", "https:"].includes(url.protocol) && url.href === `${url.origin}/`) return url.origin;
  } catch {
    // Reported below.
  }
  throw new KnotError("invalid", `servers[${index}] must consist of http or https, a host and an optional port`);
}
