/** Declares every scenario as a test. */

import { after, before, describe, it } from "node:test";
import { groups } from "../scenarios/all.js";
import type { Control, Setup } from "../scenarios/rig.js";
import { DEADLINE_MS, Servers } from "./cluster.js";
import { withControl } from "./control.js";

export function declareScenarios(
  origins: string[],
  play: (name: string, setup: Setup, control: Control) => Promise<void>,
): void {
  for (const [group, scenarios] of Object.entries(groups)) {
    describe(group, { concurrency: 1 }, () => {
      let servers: Servers;
      before(async () => (servers = await Servers.start({ origins, withLinks: scenarios !== groups.outages })));
      after(() => servers.stop());
      for (const name of Object.keys(scenarios)) {
        it(name, { timeout: DEADLINE_MS }, (test) =>
          withControl(
            servers,
            (text) => test.diagnostic(text),
            (setup, control) => play(name, setup, control),
          ),
        );
      }
    });
  }
}
