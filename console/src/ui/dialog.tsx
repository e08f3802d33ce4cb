// Operations. Each opens a dialog, which stays open and shows the reason if it is rejected.

import { signal } from "@preact/signals";
import type { LucideIcon } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useEffect, useId, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { hasLeader, isStandby } from "../api/cluster";
import { ApiError, isReadOnly } from "../api/transport";
import { Note } from "./basics";
import { sentence } from "./format";
import { refresh } from "./query";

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

export interface DialogProps {
  title: string;
  /** The text of the button that submits. */
  verb: string;
  /** Returns what it did, which closes the dialog, or nothing. The signal aborts on close. */
  run: (form: (name: string) => string, signal: AbortSignal) => Promise<string | void>;
  danger?: boolean;
  wide?: boolean;
  /** Whether the button is disabled. */
  blocked?: boolean;
  /** Whether Escape would discard the user's work. */
  isDirty?: boolean;
  /** Whether the dialog cannot be cancelled. */
  required?: boolean;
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
  children,
}: DialogProps) {
  const element = useRef<HTMLDialogElement>(null);
  const controller = useMemo(() => new AbortController(), []);
  const [state, setState] = useState<{ isBusy?: boolean; error?: Error }>({});
  const id = useId();
  useLayoutEffect(() => element.current!.showModal(), []);
  useEffect(() => () => controller.abort(), []);

  const submit = async (event: SubmitEvent) => {
    event.preventDefault();
    if (state.isBusy || blocked) return;
    const form = new FormData(event.currentTarget as HTMLFormElement);
    setState({ isBusy: true });
    try {
      const text = await run((name) => String(form.get(name) ?? ""), controller.signal);
      if (text === undefined) return setState({});
      toast.value = { text };
      element.current?.close();
      refresh();
    } catch (error) {
      if (!controller.signal.aborted) return setState({ error: error as Error });
      // The user has closed the dialog, and must still learn how the operation ended.
      if (error instanceof ApiError) toast.value = { text: `${title}: ${reasonOf(error)}` };
      refresh();
    }
  };
  const keepsOpen = required || isDirty;
  const [isEscaping, setEscaping] = useState(false);
  const onKeyDown = (event: KeyboardEvent) => {
    if (event.key === "Escape" && keepsOpen) event.preventDefault();
    setEscaping(event.key === "Escape");
  };
  // The back button leaves the dialog too.
  useEffect(() => {
    const leave = () => keepsOpen || state.isBusy || element.current?.close();
    addEventListener("hashchange", leave);
    return () => removeEventListener("hashchange", leave);
  });
  return (
    <dialog
      ref={element}
      class={required ? "required" : wide ? "wide" : undefined}
      aria-labelledby={id}
      onKeyDown={onKeyDown}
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
            <button type="button" onClick={() => element.current!.close()}>
              Cancel
            </button>
          )}
          <button
            class={danger ? "primary danger" : "primary"}
            disabled={blocked}
            aria-busy={state.isBusy}
          >
            {verb}
          </button>
        </footer>
      </form>
    </dialog>
  );
}

function reasonOf(error: Error): string {
  const reason = sentence(error.message);
  if (!(error instanceof ApiError)) return reason;
  if (error.message.startsWith("authentication failed"))
    return "The user or the password is wrong.";
  if (error.message === "no leader") return "The cluster has no leader, so nothing was done.";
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
