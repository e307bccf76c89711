/** What `react.ts` uses of React. With this, the client builds without React's packages. */
declare module "react" {
  export function useMemo<T>(compute: () => T, dependencies: readonly unknown[]): T;
  export function useSyncExternalStore<T>(subscribe: (listener: () => void) => () => void, get: () => T): T;
}
