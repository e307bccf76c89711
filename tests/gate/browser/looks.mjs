// Accessibility, overflow, page weight and screenshots.
import { mkdirSync } from "node:fs";
import { join } from "node:path";
import { api, check, folder, person, say, urls, violations } from "./steps.mjs";

const WEIGHT_MAX = 100_000;
const NARROWEST = 360;
const WIDTHS = [390, 1440];
const COLOURS = ["light", "dark"];
// The themes differ only in their colours, so the other rules of axe run once.
const AXE_OPTIONS = { light: {}, dark: { runOnly: ["color-contrast", "link-in-text-block"] } };

/** Takes screenshots in both themes and widths, if a folder is set. */
export function camera(page) {
  return async (name, colours = COLOURS) => {
    if (!folder) return;
    mkdirSync(folder, { recursive: true });
    for (const colorScheme of colours) {
      await page.emulateMedia({ colorScheme });
      for (const width of WIDTHS) {
        await page.setViewportSize({ width, height: 900 });
        await page.screenshot({ path: join(folder, `${name}-${colorScheme}-${width}.png`), fullPage: width < 800 });
      }
    }
    await page.emulateMedia({ colorScheme: "light" });
  };
}

export async function look(page, name, found) {
  for (const colorScheme of COLOURS) {
    await page.emulateMedia({ colorScheme });
    for (const violation of await violations(page, AXE_OPTIONS[colorScheme])) {
      found.push(`${name}, ${colorScheme}: ${violation}`);
    }
  }
  await page.setViewportSize({ width: NARROWEST, height: 800 });
  const wide = await page.evaluate(() => document.documentElement.scrollWidth - innerWidth);
  if (wide > 0) found.push(`${name} is ${wide} px wider than a window of ${NARROWEST} px: ${await page.evaluate(widest)}`);
  await page.setViewportSize({ width: 1440, height: 900 });
  await camera(page)(name);
}

/** The innermost overflowing element and its text. */
function widest() {
  const wide = [...document.querySelectorAll("body *")].filter(
    (element) => element.getBoundingClientRect().right > innerWidth && !element.parentElement.closest(".scroll"),
  );
  return wide.at(-1)?.outerHTML.slice(0, 300);
}

async function pages() {
  const { data } = await (await api(0, "GET", "/api/cluster")).json();
  const { users } = await (await api(0, "GET", "/api/users")).json();
  const { templates } = await (await api(0, "GET", "/api/templates")).json();
  const php = templates.find(({ name }) => name === "php").template_id;
  const { variables } = await (await api(0, "GET", "/api/templatevars")).json();
  const { spaces } = await (await api(0, "GET", "/api/spaces")).json();
  const { roles } = await (await api(0, "GET", "/api/roles")).json();
  return [
    ["dashboard", "/"], ["tokens", "/api-tokens"], ["token-new", "/api-tokens/new"],
    ["cluster", "/cluster-info"], ["network", "/cluster-info/network"], ["server", `/cluster-info/${data.find(({ name }) => name === "n2").id}`],
    ["invitations", "/invitations"], ["shares", "/shares"],
    ["users", "/users"], ["user-new", "/users/new"], ["user", `/users/${users.find(({ username }) => username === "bob").user_id}`],
    ["groups", "/groups"], ["group-new", "/groups/new"],
    ["roles", "/roles"], ["role", `/roles/${roles.find(({ name }) => name === "Reader").role_id}`],
    ["administrator", `/roles/${roles.find(({ name }) => name === "Administrator").role_id}`],
    ["templates", "/templates"], ["template-new", "/templates/new"], ["template", `/templates/${php}`],
    ["spaces", "/spaces"], ["space-choose", "/spaces/new"], ["space-new", `/spaces/new?template=${php}`],
    ["space", `/spaces/${spaces[0].space_id}`],
    ["variables", "/variables"], ["variable-new", "/variables/new"], ["variable", `/variables/${variables[0].templatevar_id}`],
    ["conflicts", "/conflicts"], ["profile", "/profile"], ["audit", "/audit"], ["documents", "/documents"], ["collection", "/documents/global/plans"],
    ["document", "/documents/global/plans/trip"], ["document-new", "/documents/new"], ["api", "/api-docs"], ["api-documents", "/api-docs/Documents"],
    ["nothing", "/no/such/page"],
  ];
}

export async function looks(page) {
  const found = [];
  for (const [name, path] of await pages()) {
    await page.goto(urls[0] + path);
    await look(page, name, found);
  }
  await page.setViewportSize({ width: 390, height: 800 });
  await page.goto(`${urls[0]}/audit`);
  const hidden = await page.locator("#log .scroll").evaluate((table) => table.scrollWidth - table.clientWidth);
  if (hidden > 0) found.push(`the audit log hides ${hidden} px on a phone`);
  await page.setViewportSize({ width: 1440, height: 900 });
  const stranger = await person();
  for (const [name, path] of [["login", "/login"], ["second-factor", "/second-factor"], ["setup-over", "/setup?code=none"]]) {
    await stranger.goto(urls[0] + path);
    await look(stranger, name, found);
  }
  await stranger.context().close();
  check(found.length === 0, `on pages:\n${found.join("\n")}`);
}

/** The theme persists without an inline script. */
export async function colours(page) {
  await page.goto(`${urls[0]}/`);
  await page.emulateMedia({ colorScheme: "light" });
  await page.getByRole("button", { name: "Toggle theme" }).click();
  await page.goto(`${urls[0]}/profile`);
  check((await page.locator("html").getAttribute("data-theme")) === "dark", "the colours that were chosen stay");
  await page.getByRole("button", { name: "Toggle theme" }).click();
  await page.context().clearCookies({ name: "knot-theme" });
}

/** The skip link comes first, and focus is visible. */
export async function keyboard(page) {
  const reaches = async (key, text) => {
    await page.keyboard.press(key);
    // Key events can lag under load.
    await page.waitForFunction((wanted) => document.activeElement.textContent === wanted, text);
  };
  await page.goto(`${urls[0]}/users`);
  await page.bringToFront();
  await page.waitForFunction(() => document.hasFocus());
  await reaches("Tab", "Skip to content");
  await page.keyboard.press("Enter");
  await reaches("Tab", "Invitations");
}

/** Total download size of a first visit. */
export async function weight(page) {
  const { cookies } = await page.context().storageState();
  const visitor = await person({ storageState: { cookies, origins: [] } });
  for (const path of ["/", "/cluster-info", "/documents/global/plans/trip", "/templates/new", "/spaces", "/api-docs", "/api-docs/Documents"]) {
    await visitor.context().clearCookies({ name: "knot-theme" });
    const fresh = await visitor.context().newPage();
    const session = await visitor.context().newCDPSession(fresh);
    await session.send("Network.setCacheDisabled", { cacheDisabled: true });
    const sizes = [];
    fresh.on("response", async (response) => {
      if (!response.url().includes("/live")) sizes.push(response.body().then((body) => body.length, () => 0));
    });
    await fresh.goto(urls[0] + path, { waitUntil: "load" });
    const bytes = (await Promise.all(sizes)).reduce((sum, size) => sum + size, 0);
    say(`a first visit of ${path} loads ${bytes} bytes`);
    check(bytes <= WEIGHT_MAX, `${path} weighs ${bytes} bytes`);
    await fresh.close();
  }
  await visitor.context().close();
}
