// The console's entry point: the frame around the views, and the login.

import { computed, effect, signal } from "@preact/signals";
import {
  Activity,
  CloudOff,
  DatabaseBackup,
  FolderTree,
  Gauge,
  Link,
  LogOut,
  Moon,
  Pencil,
  Search,
  Server,
  Sun,
  SunMoon,
  Timer,
  Users,
} from "lucide-preact";
import { render } from "preact";
import { useEffect, useErrorBoundary, useRef } from "preact/hooks";
import {
  cluster,
  hasLeader,
  isConnected,
  isStandby,
  keepPolling,
  loginObstacle,
  nameOf,
  poll,
  pollError,
  responder,
  toneOf,
} from "./api/cluster";
import {
  call,
  isProxied,
  isReadOnly,
  needsLogin,
  signOut,
  takeProxyKey,
  token,
} from "./api/transport";
import { Badge, Empty, Failure, Loading, Note, withCode } from "./ui/basics";
import { Dialog, Field, dialog, isEditing, toast } from "./ui/dialog";
import { duration, sentence } from "./ui/format";
import { oldestResult, refresh } from "./ui/query";
import { Route, link, route } from "./ui/route";
import { Access } from "./views/access/access";
import { Feed } from "./views/feed";
import { Keys } from "./views/keys/keys";
import { Leases } from "./views/leases";
import { Members, OtherConsoles } from "./views/members";
import { Overview } from "./views/overview";
import { SearchView } from "./views/search";

const VIEWS = [
  { path: "", name: "Overview", Icon: Gauge, View: Overview },
  { path: "keys", name: "Keys", Icon: FolderTree, View: Keys },
  { path: "search", name: "Search", Icon: Search, View: SearchView },
  { path: "feed", name: "Live feed", Icon: Activity, View: Feed },
  { path: "leases", name: "Leases", Icon: Timer, View: Leases },
  { path: "access", name: "Users and roles", Icon: Users, View: Access },
  { path: "members", name: "Members", Icon: Server, View: Members },
];

const THEMES = [
  { name: "system", Icon: SunMoon },
  { name: "light", Icon: Sun },
  { name: "dark", Icon: Moon },
];
const theme = signal(
  Math.max(
    0,
    THEMES.findIndex(({ name }) => name === localStorage.getItem("theme")),
  ),
);

const TOAST_MS = 10_000;
/** The top bar shows the age of older results. */
const CURRENT_SECONDS = 5;

const needsLink = computed(() => pollError.value?.kind === "link");

function App() {
  const main = useRef<HTMLElement>(null);
  const icon = document.querySelector<HTMLLinkElement>("link[rel=icon]")!.href;
  return (
    <>
      <button class="skip" onClick={() => main.current!.focus()}>
        Skip to the content
      </button>
      <nav aria-label="Views">
        <a class="brand" href={link("")}>
          <img src={icon} alt="" />
          Balsa
        </a>
        {VIEWS.map(({ path, name, Icon }) => (
          <a href={link(path)} aria-current={path === route.value.view ? "page" : undefined}>
            <Icon size={17} />
            {name}
          </a>
        ))}
      </nav>
      <TopBar />
      <main ref={main} tabIndex={-1}>
        <Outage />
        <StandbyNote />
        <Content />
      </main>
      {dialog.value}
      {needsLogin.value && <Login />}
      <Toast />
    </>
  );
}

function Content() {
  const [error, reset] = useErrorBoundary();
  useEffect(() => error && reset(), [route.value]);
  const View = VIEWS.find(({ path }) => path === route.value.view)?.View;
  if (error) return <Failure error={error} />;
  if (needsLink.value) {
    return (
      <Empty icon={Link} title="This page needs its key">
        <p>
          Open the link that <code>kvctl console</code> has printed.
        </p>
      </Empty>
    );
  }
  if (!isConnected.value) return <Connecting />;
  return View ? <View /> : <Empty icon={Link} title="There is no such view" />;
}

function Connecting() {
  if (needsLogin.value) return null;
  return pollError.value ? <Failure error={pollError.value} /> : <Loading />;
}

/** Says on every view that what it shows may be stale. */
function Outage() {
  const error = pollError.value;
  if (!cluster.value || hasLeader.value || error?.kind === "login" || error?.kind === "link")
    return null;
  return (
    <Note tone="bad">
      <CloudOff size={18} />
      {!error ? (
        <span>
          <b>No leader.</b> Keys are read from this member's own copy, which may be out of date, and
          nothing can be changed.
        </span>
      ) : error.kind === "unreachable" && isProxied() ? (
        <span>
          <b>No connection:</b> <code>kvctl console</code> has stopped. Start it again, and open the
          link that it prints. This page shows what it last received.
        </span>
      ) : (
        <span>
          <b>No connection.</b> {withCode(sentence(error.message))} This page shows what it last
          received, and keeps trying. {!isProxied() && <OtherConsoles />}
        </span>
      )}
    </Note>
  );
}

/** Says on every view that the data is a copy. */
function StandbyNote() {
  if (!isStandby.value) return null;
  return (
    <Note tone="accent">
      <DatabaseBackup size={18} />
      <span>
        <b>This cluster is a standby.</b> It holds a copy of another cluster's data, which cannot be
        changed here. It serves no clients until it is promoted.
      </span>
    </Note>
  );
}

function TopBar() {
  const verdict = !pollError.value && cluster.value?.verdict;
  const { name, Icon } = THEMES[theme.value];
  // Each poll redraws this bar.
  const age = oldestResult();
  return (
    <header class={isEditing.value ? "top editing" : "top"}>
      {verdict && (
        <a href={link("")} class={`status ${toneOf(verdict)}`}>
          {verdict.state}
        </a>
      )}
      <span class="muted grow">
        {responder.value && <span class="wide-only">Connected to {nameOf(responder.value)}</span>}
      </span>
      {verdict && age > CURRENT_SECONDS && (
        <button class="quiet muted wide-only" title="Refresh" onClick={refresh}>
          Updated {duration(age)} ago
        </button>
      )}
      {isReadOnly ? (
        <Badge>Read-only</Badge>
      ) : (
        <button
          role="switch"
          aria-checked={isEditing.value}
          onClick={() => (isEditing.value = !isEditing.value)}
        >
          <Pencil size={14} />
          Editing
        </button>
      )}
      <button
        class="quiet"
        aria-label={`Theme: ${name}`}
        title={`Theme: ${name}`}
        onClick={() => (theme.value = (theme.value + 1) % THEMES.length)}
      >
        <Icon size={17} />
      </button>
      {cluster.value?.user && <Badge tone="accent">{cluster.value.user}</Badge>}
      {cluster.value?.user && token.get() && (
        <button class="quiet" aria-label="Sign out" title="Sign out" onClick={signOut}>
          <LogOut size={16} />
        </button>
      )}
    </header>
  );
}

/** It covers the view when a token expires, so that no edit is lost. */
function Login() {
  const before = cluster.value?.user;
  const signIn = async (form: (name: string) => string) => {
    const request = { name: form("name"), password: form("password") };
    token.set((await call<{ token: string }>("/v3/auth/authenticate", request)).token);
    // Another user must not see what is on the page.
    if (before && before !== request.name) return location.reload();
    await poll();
    needsLogin.value = false;
    refresh();
  };
  return (
    <Dialog
      title={before ? "Your session has expired" : "Sign in to Balsa"}
      verb="Sign in"
      run={signIn}
      required
    >
      {loginObstacle.value && <Failure error={loginObstacle.value} />}
      <Field label="User" name="name" initial={before} autoComplete="username" />
      <Field label="Password" name="password" type="password" autoComplete="current-password" />
    </Dialog>
  );
}

function Toast() {
  useEffect(() => {
    const timer = setTimeout(() => (toast.value = undefined), TOAST_MS);
    return () => clearTimeout(timer);
  }, [toast.value]);
  return (
    <div class="toast" role="status">
      {toast.value?.text}
    </div>
  );
}

function navigate() {
  // A new key comes from a new `kvctl console`, which may have another mode.
  if (takeProxyKey()) return location.reload();
  route.value = new Route(location.hash);
}

const prefersDark = matchMedia("(prefers-color-scheme: dark)");

function applyTheme() {
  const { name } = THEMES[theme.value];
  localStorage.setItem("theme", name);
  document.documentElement.dataset.theme = name === "system" && prefersDark.matches ? "dark" : name;
}

effect(applyTheme);
prefersDark.addEventListener("change", applyTheme);
addEventListener("hashchange", navigate);
takeProxyKey();
navigate();
keepPolling();
render(<App />, document.body);
