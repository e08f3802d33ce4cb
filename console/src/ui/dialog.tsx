// Operations. Each opens a dialog, which stays open and shows the reason if it is rejected.

import { signal } from "@preact/signals";
import type { LucideIcon } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useEffect, useId, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { hasLeader, isStandby } from "../api/cluster";
import { ApiError, isReadOnly } from "../api/transport";
import { Loaded, Note } from "./basics";
import { sentence } from "./format";
import { refresh, useOnce } from "./query";

/** Whether the user has turned on editing. Every page load starts without. */
export const isEditing = signal(false);
/** The open dialog. It outlives the row or the view that opened it, which a poll may remove. */
export const dialog = signal<ComponentChildren>(null);
/** What the last operation did. */
export const toast = signal<{ text: string }>();

/** A button for an operation that changes something. */
export function Action(props: {
  icon?: LucideIcon;
  danger?: boolean;
  /** Whether the operation leaves the data alone, so that a standby accepts it too. */
  worksOnStandby?: boolean;
  opens: ComponentChildren;
  children: string;
}) {
  const { icon: Icon, danger, worksOnStandby, opens, children } = props;
  if (isReadOnly) return null;
  const obstacle = obstacleToAction(worksOnStandby);
  return (
    <button
      type="button"
      class={danger ? "danger" : undefined}
      disabled={!!obstacle}
      title={obstacle}
      onClick={() => (dialog.value = opens)}
    >
      {Icon && <Icon size={15} />}
      {children}
    </button>
  );
}

/** Why an operation is not possible now, if it is not. */
function obstacleToAction(worksOnStandby = false) {
  if (isStandby.value && !worksOnStandby) return "A standby gets its data only from its source";
  if (!isEditing.value) return "Turn on editing first, at the top of the page";
  return hasLeader.value ? undefined : "This needs a leader";
}

/** Reads a field of a dialog by its name. */
export type Form = (name: string) => string;

export interface DialogProps {
  title: string;
  /** The text of the button that submits. */
  verb: string;
  /** Returns what it did, which closes the dialog, or nothing. The signal aborts on close. */
  run: (form: Form, signal: AbortSignal) => Promise<string | void>;
  danger?: boolean;
  wide?: boolean;
  /** Whether the button is disabled. */
  blocked?: boolean;
  /** Whether Escape would discard the user's work. */
  isDirty?: boolean;
  /** Whether the dialog cannot be cancelled. */
  required?: boolean;
  /** The text of the button that closes. */
  cancel?: string;
  children?: ComponentChildren;
}

export function Dialog({
  title,
  verb,
  run,
  danger,
  wide,
  blocked,
  isDirty,
  required,
  cancel = "Cancel",
  children,
}: DialogProps) {
  const element = useRef<HTMLDialogElement>(null);
  const controller = useMemo(() => new AbortController(), []);
  const [state, setState] = useState<{ isBusy?: boolean; error?: Error }>({});
  const id = useId();
  useLayoutEffect(() => element.current!.showModal(), []);
  useEffect(() => () => controller.abort(), []);
  // The dialog is unmounted a while after it has closed, and an operation must not go on meanwhile.
  const close = () => {
    controller.abort();
    element.current?.close();
  };

  const submit = async (event: SubmitEvent) => {
    event.preventDefault();
    if (state.isBusy || blocked) return;
    const form = new FormData(event.currentTarget as HTMLFormElement);
    setState({ isBusy: true });
    try {
      const text = await run((name) => String(form.get(name) ?? ""), controller.signal);
      if (text === undefined) return setState({});
      toast.value = { text };
      close();
      refresh();
    } catch (error) {
      if (!controller.signal.aborted) return setState({ error: error as Error });
      // The user has closed the dialog, and must still learn how the operation ended.
      if (error !== controller.signal.reason)
        toast.value = { text: `${title}: ${reasonOf(error as Error)}` };
      refresh();
    }
  };
  const keepsOpen = required || isDirty;
  const [isEscaping, setEscaping] = useState(false);
  const onKeyDown = (event: KeyboardEvent) => {
    if (event.key === "Escape" && keepsOpen) event.preventDefault();
    setEscaping(event.key === "Escape");
  };
  // The browser asks before a reload discards the user's work, or interrupts an operation.
  useEffect(() => {
    const warn = (event: Event) =>
      (isDirty || (state.isBusy && !required)) && event.preventDefault();
    addEventListener("beforeunload", warn);
    return () => removeEventListener("beforeunload", warn);
  });
  // The back button leaves the dialog too.
  useEffect(() => {
    const leave = () => keepsOpen || state.isBusy || close();
    addEventListener("hashchange", leave);
    return () => removeEventListener("hashchange", leave);
  });
  return (
    <dialog
      ref={element}
      class={required ? "required" : wide ? "wide" : undefined}
      aria-labelledby={id}
      onKeyDown={onKeyDown}
      // A file input has an event of this name too, which bubbles.
      onCancel={(event) => event.target === element.current && !required && close()}
      onClose={() => required || (dialog.value = null)}
    >
      <form onSubmit={submit}>
        <h2 id={id}>{title}</h2>
        {children}
        {state.error && <Note tone="bad">{reasonOf(state.error)}</Note>}
        <footer>
          {isDirty && (
            <span class="muted grow" role="status">
              {isEscaping ? "Cancel discards your changes." : "Not saved yet"}
            </span>
          )}
          {!required && (
            <button type="button" onClick={close}>
              {cancel}
            </button>
          )}
          <button
            class={danger ? "primary danger" : "primary"}
            disabled={blocked}
            aria-busy={state.isBusy}
            // The second click of a double click must not confirm what the first has only shown.
            onClick={(event) => event.detail > 1 && event.preventDefault()}
          >
            {verb}
          </button>
        </footer>
      </form>
    </dialog>
  );
}

/** What `run` returns if the store has refused, because the dialog's facts no longer hold. */
export const CHANGED = Symbol();

/**
 * Confirms a destructive operation. It shows facts, and acts only while those still hold. Otherwise
 * it shows the new facts, and asks again.
 */
export function Confirm<T>(props: {
  title: string;
  verb: string | ((facts: T) => string);
  load: (signal: AbortSignal) => Promise<T>;
  /** The facts that the page shows already, to begin with those. */
  initial?: T;
  /**
   * With `store`, `run` compares in its transaction, and returns `CHANGED`. With `dialog`, the API
   * cannot do that, so the facts are loaded and compared just before `run`.
   */
  guard: "store" | "dialog";
  run: (facts: T) => Promise<string | typeof CHANGED>;
  /** Whether there is anything to do. */
  canRun?: (facts: T) => boolean;
  denied?: string;
  wide?: boolean;
  children: (facts: T) => ComponentChildren;
}) {
  const { title, verb, load, initial, guard, canRun, denied, wide } = props;
  const first = useOnce(
    (signal) => (initial === undefined ? load(signal) : Promise.resolve(initial)),
    [],
  );
  const [latest, setLatest] = useState<{ data: T }>();
  const query = latest ?? first;
  const facts = query.data;

  const run = async (_: unknown, signal: AbortSignal) => {
    const holds = guard === "store" || JSON.stringify(await load(signal)) === JSON.stringify(facts);
    const outcome = holds ? await props.run(facts!) : CHANGED;
    if (outcome !== CHANGED) return outcome;
    refresh();
    setLatest({ data: await load(signal) });
    throw new Error(
      "This has changed in the meantime, so nothing was done. Check it, and confirm again",
    );
  };
  const label = typeof verb === "string" ? verb : facts === undefined ? "Confirm" : verb(facts);
  return (
    <Dialog
      {...{ title, wide, run }}
      verb={label}
      danger
      blocked={facts === undefined || canRun?.(facts) === false}
    >
      <Loaded query={query} denied={denied}>
        {props.children}
      </Loaded>
      {guard === "dialog" && (
        <p class="muted">
          This is checked again when you confirm. The API cannot rule out a change in that very
          moment.
        </p>
      )}
    </Dialog>
  );
}

/** Plain words for the API's rejections, by their beginning. */
const REJECTIONS = {
  "authentication failed": "The user or the password is wrong.",
  "no leader": "The cluster has no leader, so nothing was done.",
  "permission denied": "Your roles do not allow this (permission denied).",
  "rpc not supported for learner":
    "This member is a learner, and changes nothing. Use the console of a voter.",
  "invalid auth management":
    "While authentication is on, the user root must exist and keep the role root.",
  "database space exceeded": "The cluster is out of space. The overview says how to free some.",
  "corrupt cluster": "An alarm or a fence blocks all writes. The overview says why.",
  "can only promote a learner member which is in sync": "The learner has not caught up yet.",
};

function reasonOf(error: Error): string {
  const reason = sentence(error.message);
  if (!(error instanceof ApiError)) return reason;
  const known = Object.entries(REJECTIONS).find(([start]) => error.message.startsWith(start));
  if (known) return known[1];
  const isUnknown = error.kind === "unreachable" || error.kind === "no-quorum";
  return isUnknown && !/unhealthy cluster/.test(error.message)
    ? `${reason} The operation may have taken effect, or may still do so.`
    : `Rejected: ${error.message}.`;
}

/** A labelled text input. Without `onInput` it is read from the form, by its name. */
export function Field(props: {
  label: string;
  name?: string;
  type?: "text" | "password" | "number";
  initial?: string;
  hint?: string;
  optional?: boolean;
  autoComplete?: string;
  onInput?: (text: string) => void;
}) {
  const {
    label,
    name,
    type = "text",
    initial,
    hint,
    optional,
    autoComplete = "off",
    onInput,
  } = props;
  const id = useId();
  return (
    <div class="field">
      <label for={id}>{label}</label>
      <input
        {...{ id, name, autoComplete, type: type as "text" }}
        defaultValue={initial}
        required={!optional}
        spellcheck={false}
        autocapitalize="off"
        aria-describedby={hint && `${id}-hint`}
        onInput={(event) => onInput?.(event.currentTarget.value)}
      />
      {hint && <small id={`${id}-hint`}>{hint}</small>}
    </div>
  );
}

/** The fields for a new password, which is typed twice. */
export function NewPassword() {
  return (
    <>
      <Field label="Password" name="password" type="password" autoComplete="new-password" />
      <Field label="Password again" name="again" type="password" autoComplete="new-password" />
    </>
  );
}

/** Reads the fields of `NewPassword`. */
export function newPassword(form: Form): string {
  if (form("password") !== form("again")) throw new Error("The two passwords differ");
  return form("password");
}

export function Checkbox(props: {
  checked: boolean;
  onChange: (checked: boolean) => void;
  children: string;
}) {
  return (
    <label>
      <input
        type="checkbox"
        checked={props.checked}
        onChange={() => props.onChange(!props.checked)}
      />{" "}
      {props.children}
    </label>
  );
}

export function Progress({
  done,
  total,
  children,
}: {
  done: number;
  total: number;
  children: ComponentChildren;
}) {
  return (
    <div class="progress">
      <progress value={done} max={total || 1} aria-label="Progress" />
      <span class="muted">{children}</span>
    </div>
  );
}
