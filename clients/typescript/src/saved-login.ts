/** Keeps a client's login across page loads. */

import type { Login } from "./logins.js";

/** Such as a page's `localStorage` or `sessionStorage`. */
export interface LoginStorage {
  getItem(key: string): string | null;
  setItem(key: string, value: string): void;
  removeItem(key: string): void;
}

export class SavedLogin {
  readonly #storage: LoginStorage | undefined;
  /** It names the servers, so that a client for another cluster never gets the token. */
  readonly #key: string;
  #login: Login | undefined;

  constructor(storage: LoginStorage | undefined, origins: readonly string[]) {
    this.#storage = storage;
    this.#key = `knot/login/${[...origins].sort().join()}`;
    this.#login = this.#read();
  }

  get login(): Login | undefined {
    return this.#login;
  }

  /** If the storage is full or forbidden, the login lasts only as long as the page. */
  set(login: Login | undefined): void {
    // Another tab may have stored a later login, which the end of this one must not remove.
    const isStored = this.#read()?.token === this.#login?.token;
    this.#login = login;
    try {
      if (login) this.#storage?.setItem(this.#key, JSON.stringify(login));
      else if (isStored) this.#storage?.removeItem(this.#key);
    } catch {
      // The session itself is valid.
    }
  }

  /** Anything but a login counts as none. */
  #read(): Login | undefined {
    try {
      const { token, userId } = JSON.parse(this.#storage?.getItem(this.#key) ?? "{}") as Record<string, unknown>;
      return typeof token === "string" && typeof userId === "string" ? { token, userId } : undefined;
    } catch {
      return undefined;
    }
  }
}
