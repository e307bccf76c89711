/**
 * Reads a page's IndexedDB databases, and copies them to JSON and back, without the client.
 *
 * Chromium's own files would tie a fixture to one version of Chromium and to one port, and hold 4 MiB of padding.
 */

import type { Page } from "playwright-core";

type Json = null | boolean | number | string | Json[] | { [field: string]: Json };

export interface Database {
  name: string;
  version: number;
  /** Values that JSON lacks are `{"$undefined": true}`, `{"$bigint": "1"}` and `{"$bytes": length}`. */
  tables: Record<string, { key: Json; value: Json }[]>;
}

/** Fails on anything that {@link importDatabases} would not restore, except the content of an `ArrayBuffer`. */
export function exportDatabases(page: Page): Promise<Database[]> {
  return page.evaluate(async () => {
    const result = <T>(request: IDBRequest<T>) =>
      new Promise<T>((resolve) => (request.onsuccess = () => resolve(request.result)));

    function encode(value: unknown): Json {
      if (value === undefined) return { $undefined: true };
      if (typeof value === "bigint") return { $bigint: String(value) };
      if (value === null || typeof value !== "object") return value as Json;
      if (value instanceof ArrayBuffer) return { $bytes: value.byteLength };
      if (Array.isArray(value)) return value.map(encode);
      if (value.constructor !== Object) throw new Error(`cannot export a ${value.constructor.name}`);
      return Object.fromEntries(Object.entries(value).map(([field, inner]) => [field, encode(inner)]));
    }

    const databases: Database[] = [];
    for (const { name = "" } of await indexedDB.databases()) {
      const database = await result(indexedDB.open(name));
      const transaction = database.transaction(database.objectStoreNames);
      const tables: Database["tables"] = {};
      for (const tableName of database.objectStoreNames) {
        const table = transaction.objectStore(tableName);
        if (table.keyPath !== null || table.autoIncrement || table.indexNames.length > 0) {
          throw new Error(`cannot export the options of ${tableName}`);
        }
        const keys = await result(table.getAllKeys());
        const values = await result(table.getAll());
        tables[tableName] = keys.map((key, index) => ({ key: encode(key), value: encode(values[index]) }));
      }
      databases.push({ name, version: database.version, tables });
      database.close();
    }
    return databases;
  });
}

export function importDatabases(page: Page, databases: Database[]): Promise<void> {
  return page.evaluate(async (text) => {
    function decode(value: Json): unknown {
      if (value === null || typeof value !== "object") return value;
      if (Array.isArray(value)) return value.map(decode);
      if (value.$undefined) return undefined;
      if (typeof value.$bigint === "string") return BigInt(value.$bigint);
      if (typeof value.$bytes === "number") return new ArrayBuffer(value.$bytes);
      return Object.fromEntries(Object.entries(value).map(([field, inner]) => [field, decode(inner)]));
    }

    for (const { name, version, tables } of JSON.parse(text) as Database[]) {
      const request = indexedDB.open(name, version);
      request.onupgradeneeded = () => {
        for (const [tableName, records] of Object.entries(tables)) {
          const table = request.result.createObjectStore(tableName);
          for (const { key, value } of records) table.put(decode(value), decode(key) as IDBValidKey);
        }
      };
      await new Promise((resolve, reject) => Object.assign(request, { onsuccess: resolve, onerror: reject }));
      request.result.close();
    }
  }, JSON.stringify(databases));
}

export function stored(page: Page): Promise<string> {
  return page.evaluate(readStored);
}

/** Runs in the page. All records of all IndexedDB databases as text, read without the client. */
export async function readStored(): Promise<string> {
  const result = <T>(request: IDBRequest<T>) =>
    new Promise<T>((resolve) => (request.onsuccess = () => resolve(request.result)));
  const records = [];
  for (const { name = "" } of await indexedDB.databases()) {
    const database = await result(indexedDB.open(name));
    for (const table of database.objectStoreNames) {
      records.push(await result(database.transaction(table).objectStore(table).getAll()));
    }
    database.close();
  }
  return JSON.stringify(records);
}
