// The key tree. Each open directory loads its own level, a page at a time. The keyboard works as in
// the ARIA pattern for tree views.

import { ChevronRight, File, Folder } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { type Bytes, EMPTY, label, slice } from "../../api/bytes";
import { type Child, list } from "../../api/store";
import { ApiError } from "../../api/transport";
import { count } from "../../ui/format";
import { refresh, usePages } from "../../ui/query";
import { link } from "../../ui/route";

interface Selection {
  selected: Bytes;
  isKey: boolean;
  rev: number;
}

/** Deeper levels do not open by themselves, since a key may have any number of slashes. */
const MAX_DEPTH = 16;

export function Tree(selection: Selection) {
  const tree = useRef<HTMLDivElement>(null);
  const [hasFocus, setFocus] = useState(false);
  const items = () => [...tree.current!.querySelectorAll<HTMLElement>("[role=treeitem]")];
  // The tree is one stop for the Tab key, and passes the focus on to an item.
  const onFocusIn = (event: FocusEvent) => {
    setFocus(true);
    if (event.target === tree.current && tree.current!.matches(":focus-visible")) {
      (items().find((item) => item.ariaSelected === "true") ?? items()[0])?.focus();
    }
  };
  const onKeyDown = (event: KeyboardEvent) => {
    const [all, item] = [items(), event.target as HTMLElement];
    const at = all.indexOf(item);
    const parent = () =>
      all.slice(0, at).findLast((other) => Number(other.ariaLevel) < Number(item.ariaLevel));
    const toggle = () => item.querySelector<HTMLElement>(".twisty")!.click();
    const actions: Record<string, () => void> = {
      ArrowDown: () => all[at + 1]?.focus(),
      ArrowUp: () => all[at - 1]?.focus(),
      Home: () => all[0]?.focus(),
      End: () => all.at(-1)?.focus(),
      ArrowRight: () =>
        item.ariaExpanded === "false" ? toggle() : item.ariaExpanded && all[at + 1]?.focus(),
      ArrowLeft: () => (item.ariaExpanded === "true" ? toggle() : parent()?.focus()),
      Enter: () => item.click(),
    };
    if (!actions[event.key] || event.altKey || event.ctrlKey || event.metaKey) return;
    event.preventDefault();
    actions[event.key]();
  };
  return (
    <div
      ref={tree}
      class="card tree"
      role="tree"
      aria-label="Key tree"
      tabIndex={hasFocus ? -1 : 0}
      onFocusOut={() => setFocus(false)}
      {...{ onFocusIn, onKeyDown }}
    >
      <Level prefix={EMPTY} depth={1} {...selection} />
    </div>
  );
}

function Level({ prefix, depth, ...selection }: Selection & { prefix: Bytes; depth: number }) {
  const { selected, rev } = selection;
  const [start, setStart] = useState(EMPTY);
  const { data, error, more } = usePages(
    (from: Bytes, signal) => list(prefix, from, rev, signal),
    start,
    [prefix, rev],
  );

  // If the selection is on another page of this level, continue there.
  const revealed = useRef<Bytes>(null);
  useEffect(() => {
    if (
      !data ||
      revealed.current === selected ||
      !selected.startsWith(prefix) ||
      selected === prefix
    )
      return;
    revealed.current = selected;
    const child = slice(selected, 0, selected.indexOf("/", prefix.length) + 1 || undefined);
    if (child < start || (data.next && child >= data.next)) setStart(child);
  }, [selected, data]);

  if (error) {
    const text =
      error instanceof ApiError && error.kind === "denied"
        ? "No permission"
        : "Cannot load. Try again";
    return (
      <Row depth={depth} onClick={refresh}>
        {text}
      </Row>
    );
  }
  if (!data) return <Row depth={depth}>Loading…</Row>;
  const showMore = () => {
    // The row will move to the end of the new page, so the focus stays with the keys.
    (document.activeElement?.previousElementSibling as HTMLElement | null)?.focus({
      preventScroll: true,
    });
    more();
  };
  return (
    <>
      {start && (
        <Row depth={depth} onClick={() => setStart(EMPTY)}>
          Show from the first
        </Row>
      )}
      {data.items.map((child) => (
        <Item
          key={child.key}
          {...{ child, prefix, depth, selection }}
          isOnly={data.items.length === 1 && !start}
        />
      ))}
      {data.next && (
        <Row depth={depth} onClick={showMore}>
          Show more
        </Row>
      )}
      {data.items.length === 0 && !start && <Row depth={depth}>No keys</Row>}
    </>
  );
}

function Item(props: {
  child: Child;
  prefix: Bytes;
  depth: number;
  isOnly: boolean;
  selection: Selection;
}) {
  const {
    child: { key, keys, version },
    prefix,
    depth,
    isOnly,
    selection,
  } = props;
  const isDirectory = !version;
  const isSelected = selection.selected === key && selection.isKey !== isDirectory;
  const isOnPath = isDirectory && selection.selected.startsWith(key) && depth <= MAX_DEPTH;
  const [isOpen, setOpen] = useState(isOnPath || (isDirectory && isOnly && depth <= MAX_DEPTH));
  const element = useRef<HTMLAnchorElement>(null);
  useEffect(() => {
    if (isOnPath) setOpen(true);
    if (isSelected) element.current!.scrollIntoView({ block: "nearest" });
  }, [selection.selected, isSelected]);
  const toggle = (event: MouseEvent) => {
    event.preventDefault();
    event.stopPropagation();
    setOpen(!isOpen);
  };
  return (
    <>
      <a
        ref={element}
        role="treeitem"
        tabIndex={-1}
        aria-level={depth}
        aria-selected={isSelected}
        aria-expanded={isDirectory ? isOpen : undefined}
        style={indent(depth)}
        href={link("keys", { [isDirectory ? "prefix" : "key"]: key, rev: selection.rev })}
        onClick={() => isDirectory && setOpen(!(isSelected && isOpen))}
      >
        <span class="twisty" onClick={isDirectory ? toggle : undefined}>
          {isDirectory && <ChevronRight size={14} />}
        </span>
        {isDirectory ? <Folder size={15} class="directory" /> : <File size={15} />}
        <span class="name">
          {label(slice(key, prefix.length), 100) || <i>(the prefix itself)</i>}
        </span>
        {isDirectory && <small>{count(keys)}</small>}
      </a>
      {isDirectory && isOpen && <Level prefix={key} depth={depth + 1} {...selection} />}
    </>
  );
}

/** A row that is no key. */
function Row({
  depth,
  onClick,
  children,
}: {
  depth: number;
  onClick?: () => void;
  children: ComponentChildren;
}) {
  return (
    <div
      role="treeitem"
      class={onClick ? "link" : "muted"}
      tabIndex={-1}
      aria-level={depth}
      aria-selected={false}
      style={indent(depth)}
      onClick={onClick}
    >
      <span class="twisty" />
      {children}
    </div>
  );
}

const indent = (depth: number) => ({ paddingLeft: `${14 * (Math.min(depth, MAX_DEPTH) - 1)}px` });
