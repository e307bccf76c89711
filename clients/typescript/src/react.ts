/**
 * React hooks for an [offline mirror](./offline/mirror.ts). Each renders its component again when its result changes.
 * Once the mirror has ended, as after a logout, they return no documents.
 *
 * @module
 */

import { useMemo, useSyncExternalStore } from "react";
import type { Conflict, MergePatch, PatchOperation } from "./collection.js";
import type { KnotError } from "./error.js";
import { type FieldText, showText } from "./offline/caret.js";
import type { DocumentStatus, OfflineMirror, OfflineState } from "./offline/mirror.js";

const NO_CONFLICTS: readonly Conflict[] = [];

/** A document as one render has shown it. Its writes build on that version, however late they are called. */
export interface ShownDocument<T> {
  value: T | undefined;
  status: DocumentStatus;
  conflicts: readonly Conflict[];
  put: (value: T) => Promise<void>;
  merge: (patch: MergePatch<T>) => Promise<void>;
  patch: (operations: readonly PatchOperation[]) => Promise<void>;
  increment: (pointer: string, by: number) => Promise<void>;
  delete: () => Promise<void>;
}

/** The fields and methods of a draft, as one render has shown them. */
export interface ShownDraft<T> {
  value: T | undefined;
  isDirty: boolean;
  hasClash: boolean;
  set: (value: T) => void;
  merge: (patch: MergePatch<T>) => void;
  save: () => Promise<void>;
  reset: () => void;
}

/** Selects among the documents of a mirror, in the page. */
export interface LocalQuery<T> {
  filter?: (value: T, key: string) => boolean;
  /** By default, documents are sorted by key. */
  compare?: (one: T, other: T) => number;
}

export interface SyncState {
  state: OfflineState;
  error: KnotError | undefined;
  isLoaded: boolean;
  /** How many documents have writes that no server has taken yet. */
  pending: number;
  /** How many writes a server has refused. `mirror.unsent()` has them. */
  refused: number;
}

export function useDocument<T extends object>(mirror: OfflineMirror<T>, key: string): ShownDocument<T> {
  const store = useMemo(() => {
    const read = () => {
      const base = mirror.state === "ended" ? undefined : mirror.version(key);
      const conflicts = base && mirror.conflicts(key).length > 0 ? mirror.conflicts(key) : NO_CONFLICTS;
      return { base, value: base?.value, status: base ? mirror.status(key) : "synced", conflicts };
    };
    return snapshots(mirror, read, (one, other) => hasSameFields({ ...one, base: other.base }, other));
  }, [mirror, key]);
  const snapshot = useSyncExternalStore(store.subscribe, store.get);

  return useMemo(() => {
    const { base, ...shown } = snapshot;
    return {
      ...shown,
      put: (value) => mirror.put(key, value, { base }),
      merge: (patch) => mirror.merge(key, patch, { base }),
      patch: (operations) => mirror.patch(key, operations, { base }),
      increment: (pointer, by) => mirror.increment(key, pointer, by, { base }),
      delete: () => mirror.delete(key, { base }),
    };
  }, [mirror, key, snapshot]);
}

/** The keys and values of the matching documents. */
export function useQuery<T extends object>(mirror: OfflineMirror<T>, query: LocalQuery<T> = {}): [string, T][] {
  const store = useMemo(() => {
    const read = () => new Map(mirror.state === "ended" ? [] : mirror);
    const isSame = (one: Map<string, T>, other: Map<string, T>) =>
      one.size === other.size && [...one].every(([key, value]) => other.get(key) === value);
    return snapshots(mirror, read, isSame);
  }, [mirror]);
  const documents = useSyncExternalStore(store.subscribe, store.get);

  const { filter, compare } = query;
  return useMemo(() => {
    const matching = [...documents].filter(([key, value]) => filter?.(value, key) ?? true);
    matching.sort(([one], [other]) => (one < other ? -1 : 1));
    return compare ? matching.sort(([, one], [, other]) => compare(one, other)) : matching;
  }, [documents, filter, compare]);
}

/** A draft that lasts as long as the component, the mirror and the key stay the same. */
export function useDraft<T extends object>(mirror: OfflineMirror<T>, key: string): ShownDraft<T> {
  const store = useMemo(() => {
    const draft = mirror.state === "ended" ? undefined : mirror.draft(key);
    const methods: Pick<ShownDraft<T>, "set" | "merge" | "save" | "reset"> = {
      set: (value) => draft?.set(value),
      merge: (patch) => draft?.merge(patch),
      // Without a draft, the mirror has ended, and throws its reason.
      save: async () => (draft ?? mirror.draft(key)).save(),
      reset: () => draft?.reset(),
    };
    const read = (): ShownDraft<T> => {
      if (!draft || mirror.state === "ended") return { ...methods, value: undefined, isDirty: false, hasClash: false };
      return { ...methods, value: draft.value, isDirty: draft.isDirty, hasClash: draft.hasClash };
    };
    return snapshots(draft ?? mirror, read, hasSameFields);
  }, [mirror, key]);
  return useSyncExternalStore(store.subscribe, store.get);
}

export function useSyncState<T extends object>(mirror: OfflineMirror<T>): SyncState {
  const store = useMemo(() => {
    const read = (): SyncState => {
      const { state, error } = mirror;
      if (state === "ended") return { state, error, isLoaded: false, pending: 0, refused: 0 };

      const unsent = mirror.unsent();
      const refused = unsent.filter(({ reason }) => reason).length;
      return { state, error, isLoaded: mirror.isLoaded, pending: unsent.length - refused, refused };
    };
    return snapshots(mirror, read, hasSameFields);
  }, [mirror]);
  return useSyncExternalStore(store.subscribe, store.get);
}

/**
 * A `ref` for an input or a text area, which takes the place of `value`. The field shows the text, and keeps its caret
 * when another user changes that.
 */
export function textRef(text: FieldText): (field: HTMLInputElement | HTMLTextAreaElement | null) => void {
  // React calls each new `ref`, so the field follows the text.
  return (field) => {
    if (field) showText(field, text);
  };
}

/** React renders whenever it gets another object, so `get` repeats its last result until that differs. */
function snapshots<Snapshot>(
  source: { subscribe(listener: () => void): () => void },
  read: () => Snapshot,
  isSame: (one: Snapshot, other: Snapshot) => boolean,
): { subscribe: (listener: () => void) => () => void; get: () => Snapshot } {
  let last = read();
  return {
    subscribe: (listener) => source.subscribe(listener),
    get: () => {
      const next = read();
      if (!isSame(last, next)) last = next;
      return last;
    },
  };
}

function hasSameFields<Fields extends object>(one: Fields, other: Fields): boolean {
  return (Object.keys(one) as (keyof Fields)[]).every((name) => one[name] === other[name]);
}
