// Shared notes that work offline. docs/develop/react.md explains how to run them.

import { Client, type Conflict, type PatchOperation } from "knot-client";
import { editLines, type Line, type Lines, logout, OfflineMirror, textOf } from "knot-client/offline";
import { textRef, useDocument, useDraft, useQuery, useSyncState } from "knot-client/react";
import { type ReactNode, StrictMode, useState } from "react";
import { createRoot } from "react-dom/client";

interface Note {
  title: string;
  text: Lines;
}

/** A title or the text of a line, a line, or all lines. A removed line is null. */
type ClashedValue = string | Line | Lines | null;

interface NoteProps {
  notes: OfflineMirror<Note>;
  id: string;
}

const servers = String(import.meta.env.VITE_KNOT_SERVER).split(",");
const knot = new Client({ servers, loginStorage: localStorage });
const root = createRoot(document.getElementById("app") ?? document.body);

async function start(): Promise<void> {
  const login = knot.currentLogin;
  const notes = login && (await OfflineMirror.open(knot.collection<Note>("notes"), { login }));
  root.render(<StrictMode>{notes ? <Notes notes={notes} userId={login.userId} /> : <LoginForm />}</StrictMode>);
}

function LoginForm(): ReactNode {
  const [problem, setProblem] = useState("");
  const logIn = (form: FormData) =>
    knot
      .login(form.get("name") as string, form.get("password") as string)
      .then(start)
      .catch((error: unknown) => setProblem(String(error)));

  return (
    <form action={logIn}>
      <input name="name" aria-label="Name" />
      <input name="password" aria-label="Password" type="password" />
      <button>Log in</button>
      <p role="alert">{problem}</p>
    </form>
  );
}

function Notes({ notes, userId }: { notes: OfflineMirror<Note>; userId: string }): ReactNode {
  const { state, error, pending, refused } = useSyncState(notes);
  const all = useQuery(notes);
  if (state === "ended" || error?.kind === "unauthenticated") return <LoginForm />;

  // The note starts with an empty array. If two users each created the array, the two would conflict as a whole.
  const add = () => void notes.put(`${Date.now()}-${crypto.randomUUID()}`, { title: "New note", text: [] });
  const logOut = async () => {
    const unsent = await logout(knot, userId);
    if (unsent.length > 0 && confirm("Discard your unsent changes?"))
      await logout(knot, userId, { discardUnsent: true });
  };
  return (
    <>
      <p role="status">{`${state}, ${pending} unsent`}</p>
      {refused > 0 && <Refused notes={notes} />}
      <button onClick={add}>Add</button>
      <button onClick={() => void logOut()}>Log out</button>
      {all.map(([id]) => (
        <article key={id}>
          <Title notes={notes} id={id} />
          <Text notes={notes} id={id} />
          <Conflicts notes={notes} id={id} />
        </article>
      ))}
    </>
  );
}

/** The writes that a server has refused, such as for a schema. The notes appear without them. */
function Refused({ notes }: { notes: OfflineMirror<Note> }): ReactNode {
  const refusals = notes.unsent().filter(({ reason }) => reason);
  return refusals.map(({ id, value, reason }) => (
    <p key={id} role="alert">
      {`A change of "${value?.title ?? ""}" was refused: ${reason?.message ?? ""} `}
      <button onClick={() => void notes.discard(id)}>Discard it</button>
    </p>
  ));
}

/** A form: the title changes only when the user saves it. */
function Title({ notes, id }: NoteProps): ReactNode {
  const { value, merge, save, isDirty } = useDraft(notes, id);
  return (
    <p>
      <input aria-label="Title" value={value?.title ?? ""} onChange={({ target }) => merge({ title: target.value })} />
      <button disabled={!isDirty} onClick={() => void save()}>
        Save
      </button>
    </p>
  );
}

/** Each key is a write, and others see it while the user types. */
function Text({ notes, id }: NoteProps): ReactNode {
  const { value, merge } = useDocument(notes, id);
  const write = (area: HTMLTextAreaElement) => merge({ text: editLines(value?.text, area.value, area.selectionEnd) });
  return <textarea aria-label="Text" ref={textRef(value?.text)} onInput={(event) => void write(event.currentTarget)} />;
}

/** Edits that have clashed, such as two of one line. The note shows only one of them until a user chooses. */
function Conflicts({ notes, id }: NoteProps): ReactNode {
  const { conflicts, status, patch } = useDocument(notes, id);
  // A pointer refers to the server's version, and pending writes may have moved its line.
  const isPending = status === "pending";
  return conflicts.map((conflict, position) => (
    <p key={position} role="alert">
      Edits have clashed. Keep:
      {conflict.values.map(({ value }, index) => (
        <button key={index} disabled={isPending} onClick={() => void patch(resolution(conflict, value))}>
          {describe(value as ClashedValue)}
        </button>
      ))}
    </p>
  ));
}

function resolution({ pointer, values }: Conflict, value: unknown): PatchOperation[] {
  if (pointer !== "/text/-") return [{ op: "replace", path: pointer, value }];

  // One user has removed a line that another has edited. To leave it removed, a patch adds and removes it.
  if (value !== null) return [{ op: "add", path: pointer, value }];
  return values.slice(1).flatMap(({ value: line }) => [
    { op: "add", path: "/text/0", value: line },
    { op: "remove", path: "/text/0" },
  ]);
}

function describe(value: ClashedValue): string {
  if (value === null) return "nothing";
  return `"${typeof value === "string" ? value : textOf([value].flat())}"`;
}

/** Lets the page load without a connection. */
async function cacheFiles(): Promise<void> {
  const cache = await caches.open("notes");
  await cache.addAll([location.href, import.meta.url]);
  await navigator.serviceWorker.register("/worker.js");
}

await start();
// Offline, this fails, and the files of the last visit stay.
if (import.meta.env.PROD) await cacheFiles().catch(console.warn);
