/**
 * Tells the leading tab what the open mirrors want it to sync.
 *
 * Each mirror holds a shared Web Lock whose name is its wish. The browser keeps the lock while the tab is frozen, and
 * releases it when the tab closes or crashes. So the leader only has to list the locks.
 */

import type { Subject } from "../feed.js";
import { pause } from "../pacing.js";
import type { ResultLimits } from "../result.js";
import type { OfflineQuery } from "./database.js";

export interface Wish {
  readonly subject: Subject;
  readonly query: OfflineQuery;
  /** JSON has no `Infinity`, so an unlimited result has the largest number. */
  readonly limits: Required<ResultLimits>;
  readonly replicas: number | undefined;
  readonly trackConflicts: boolean;
}

/** The same in all tabs. */
export function wishText(wish: Wish): string {
  return JSON.stringify(wish, (_, value: unknown) => (value === Infinity ? Number.MAX_VALUE : value));
}

/** Resolves once the leader can see the wish, which lasts until the signal aborts. */
export function postWish(group: string, wish: Wish, signal: AbortSignal): Promise<void> {
  return new Promise((resolve, reject) => {
    const hold = () => {
      resolve();
      return pause(Infinity, signal);
    };
    navigator.locks.request(prefixOf(group) + wishText(wish), { mode: "shared" }, hold).catch(reject);
  });
}

/** The distinct wishes of a group, by their texts and in the order of those. */
export async function readWishes(group: string): Promise<Map<string, Wish>> {
  const prefix = prefixOf(group);
  const { held = [] } = await navigator.locks.query();
  const texts = held.flatMap(({ name }) => (name?.startsWith(prefix) ? [name.slice(prefix.length)] : []));
  return new Map(texts.sort().map((text) => [text, JSON.parse(text) as Wish]));
}

function prefixOf(group: string): string {
  return `${group} wishes `;
}
