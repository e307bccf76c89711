// Shared notes that work offline. docs/develop/react.md explains how to run them.

import { Client } from "knot-client";
import { fromLines, type Lines, logout, OfflineMirror, toLines } from "knot-client/offline";
import { textRef, useDocument, useDraft, useQuery, useSyncState } from "knot-client/react";
import { type ReactNode, StrictMode, useState } from "react";
import { createRoot } from "react-dom/client";

interface Note {
  title: string;
  text: Lines;
}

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
  const { state, error, pending } = useSyncState(notes);
  const all = useQuery(notes);
  if (state === "ended" || error?.kind === "unauthenticated") return <LoginForm />;

  const add = () => void notes.put(`${Date.now()}-${crypto.randomUUID()}`, { title: "New note", text: [] });
  const logOut = async () => {
    if ((await logout(knot, userId)).length > 0) alert("Some changes are not sent yet.");
  };
  return (
    <>
      <p role="status">{`${state}, ${pending} unsent`}</p>
      <button onClick={add}>Add</button>
      <button onClick={() => void logOut()}>Log out</button>
      {all.map(([id]) => (
        <article key={id}>
          <Title notes={notes} id={id} />
          <Text notes={notes} id={id} />
        </article>
      ))}
    </>
  );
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
  const write = (text: string) => void merge({ text: toLines(text) });
  const text = textRef(fromLines(value?.text));
  return <textarea aria-label="Text" ref={text} onInput={({ currentTarget }) => write(currentTarget.value)} />;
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
