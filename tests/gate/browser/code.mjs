// VS Code in a space, through a server that does not host it.
import { camera } from "./looks.mjs";
import { setUp } from "./people.mjs";
import { api, end, person, until } from "./steps.mjs";

const OPTIONS = "--auth none --bind-addr 127.0.0.1:8080 --disable-workspace-trust --extensions-dir /root/extensions";
const json = async (...request) => (await api(0, ...request)).json();
const folder = process.env.KNOT_CODE_SERVER;

const admin = await person();
await setUp(admin);
// The program and its libraries come from this machine, so that the test needs no registry.
const job = JSON.stringify({
  image: "docker.io/library/alpine:3",
  network: "none",
  volumes: [folder, "/usr", "/lib", "/lib64"].map((path) => `${path}:${path}:ro`),
  environment: [`PATH=${folder}/bin:/bin:/usr/bin`, "HOME=/root"],
  command: ["sh", "-c", `echo written in the space > /tmp/note.txt; exec bash ${folder}/bin/code-server ${OPTIONS} /tmp`],
});
const { template_id } = await json("POST", "/api/templates", { name: "code", job, ports: [{ name: "VS Code", port: 8080, protocol: "http" }] });
const [{ user_id }] = (await json("GET", "/api/users")).users;
const { space_id } = await json("POST", "/api/spaces", { name: "code", template_id, user_id, zone: "us" });
await until("the space starts", async () => (await api(0, "POST", `/api/spaces/${space_id}/start`, {})).ok);
// Until then, the port's address leads to the page of the space.
await until("the space runs", async () => (await json("GET", `/api/spaces/${space_id}`)).state === "running");
const [{ url }] = (await json("GET", `/api/spaces/${space_id}`)).web_ports;

// VS Code has a policy and errors of its own, so this page is not watched.
const page = await admin.context().newPage();
page.setDefaultTimeout(240_000);
await page.goto(url);
await page.waitForURL(`${url}**`);
await page.waitForFunction(async () => {
  for (let tries = 0; tries < 240 && !(await fetch("/healthz")).ok; tries++) await new Promise((resolve) => setTimeout(resolve, 1000));
  return true;
});
await page.goto(url);
// The list of files and their contents come through the WebSocket.
await page.getByRole("treeitem", { name: "note.txt" }).click();
await page.getByText("written in the space").first().waitFor();
await camera(page)("vs-code");
await end();
