//! Masks for the parts of the output that may differ between etcd and Balsa, or between runs.
//!
//! Everything else must match byte for byte. A masked part is replaced by `_`, so it may differ but
//! must be present.

use super::wire;

/// A part of the output that is not compared.
struct Mask {
    /// The command that the mask applies to; empty for all commands.
    command: &'static [&'static str],
    place: Place,
    /// Why this part may differ.
    why: &'static str,
}

/// Where the masked part is.
enum Place {
    /// After this text, up to the first character in `until` or the end of the line.
    After { text: &'static str, until: &'static [char] },
    /// In this zero-based cell of each line, except in a table's header. Cells are separated by
    /// commas (`simple`) or by table borders. The column widths of such a table are not compared.
    Cell(usize),
}

const DIGITS_END: &[char] = &[',', '}', '\n'];
const QUOTE: &[char] = &['"'];

// The reasons for the masks. All but the first are names in `docs/differences.md`.
const EACH_RUN: &str = "differs between two runs of etcd";
const VERSION: &str = "version";
const SIZE: &str = "size";
const INDEX: &str = "index";
const TERM: &str = "term";
const HASH: &str = "hash";

/// The table cell that holds the duration. The `simple` format prints it in a sentence without
/// commas.
const TOOK_CELL: usize = 2;

const STATUS: &[&str] = &["endpoint", "status"];
const HASHKV: &[&str] = &["endpoint", "hashkv"];
const HEALTH: &[&str] = &["endpoint", "health"];

const fn after(text: &'static str, until: &'static [char], why: &'static str) -> Mask {
    Mask { command: &[], place: Place::After { text, until }, why }
}

const fn for_command(command: &'static [&'static str], mut mask: Mask) -> Mask {
    mask.command = command;
    mask
}

const fn cell(command: &'static [&'static str], number: usize, why: &'static str) -> Mask {
    Mask { command, place: Place::Cell(number), why }
}

const MASKS: &[Mask] = &[
    // The log lines of `etcdctl` about failed calls.
    after("\"ts\":\"", QUOTE, EACH_RUN),
    after("etcd-endpoints://0x", &['/'], EACH_RUN),
    after("LocalAddr: '", &['\''], EACH_RUN),
    // The term, in each format.
    after("\"raft_term\":", DIGITS_END, TERM),
    after("\"raftTerm\":", DIGITS_END, TERM),
    after("\"RaftTerm\" : ", DIGITS_END, TERM),
    // How long a call took.
    for_command(HEALTH, after("took = ", &['\n'], EACH_RUN)),
    for_command(HEALTH, after("\"took\":\"", QUOTE, EACH_RUN)),
    for_command(HEALTH, after("\"Took\" : ", DIGITS_END, EACH_RUN)),
    cell(HEALTH, TOOK_CELL, EACH_RUN),
    // The status of a node.
    for_command(STATUS, after("\"version\":\"", QUOTE, VERSION)),
    for_command(STATUS, after("\"Version\" : \"", QUOTE, VERSION)),
    for_command(STATUS, after("\"storageVersion\":\"", QUOTE, VERSION)),
    for_command(STATUS, after("\"StorageVersion\" : \"", QUOTE, VERSION)),
    for_command(STATUS, after("\"dbSize\":", DIGITS_END, SIZE)),
    for_command(STATUS, after("\"DBSize\" : ", DIGITS_END, SIZE)),
    for_command(STATUS, after("\"dbSizeInUse\":", DIGITS_END, SIZE)),
    for_command(STATUS, after("\"DBSizeInUse\" : ", DIGITS_END, SIZE)),
    for_command(STATUS, after("\"raftIndex\":", DIGITS_END, INDEX)),
    for_command(STATUS, after("\"RaftIndex\" : ", DIGITS_END, INDEX)),
    for_command(STATUS, after("\"raftAppliedIndex\":", DIGITS_END, INDEX)),
    for_command(STATUS, after("\"RaftAppliedIndex\" : ", DIGITS_END, INDEX)),
    cell(STATUS, 2, VERSION),
    cell(STATUS, 3, VERSION),
    cell(STATUS, 4, SIZE),
    cell(STATUS, 5, SIZE),
    cell(STATUS, 6, SIZE),
    cell(STATUS, 10, TERM),
    cell(STATUS, 11, INDEX),
    cell(STATUS, 12, INDEX),
    // The hash of the store.
    for_command(HASHKV, after("\"hash\":", DIGITS_END, HASH)),
    for_command(HASHKV, after("\"Hash\" : ", DIGITS_END, HASH)),
    cell(HASHKV, 1, HASH),
];

/// Returns the output of a command with all masked parts replaced.
pub(super) fn apply(words: &[String], output: &[u8]) -> String {
    let has_word = |format: &str| words.iter().any(|word| word == format);
    if has_word("protobuf")
        && let Some(message) = wire::without_term(output)
    {
        return message.escape_ascii().to_string();
    }
    let mut text = match std::str::from_utf8(output) {
        Ok(text) => text.to_owned(),
        Err(_) => return output.escape_ascii().to_string(),
    };
    let mut cells = Vec::new();
    for mask in MASKS.iter().filter(|mask| applies_to(mask, words)) {
        match mask.place {
            Place::After { text: mark, until } => text = mask_after(&text, mark, until),
            Place::Cell(number) => cells.push(number),
        }
    }
    if cells.is_empty() || has_word("json") || has_word("fields") {
        text
    } else {
        mask_cells(&text, &cells)
    }
}

fn applies_to(mask: &Mask, words: &[String]) -> bool {
    mask.command.is_empty()
        || words.windows(mask.command.len()).any(|window| window == mask.command)
}

/// Masks the text after each occurrence of `mark`.
fn mask_after(text: &str, mark: &str, until: &[char]) -> String {
    let mut parts = text.split(mark);
    let mut masked = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(until).or_else(|| part.find('\n')).unwrap_or(part.len());
        masked.push_str(mark);
        masked.push('_');
        masked.push_str(&part[end..]);
    }
    masked
}

/// Masks these cells in each line.
fn mask_cells(text: &str, cells: &[usize]) -> String {
    let has_head = text.starts_with('┌');
    let lines = text.lines().enumerate().map(|(number, line)| {
        if line.starts_with(['┌', '├', '└']) {
            // The length of a border depends on the cells, so only its corners are kept.
            let mut border = line.replace('─', "");
            border.push('─');
            return border;
        }
        let (separator, is_head) = if has_head { ('│', number == 1) } else { (',', false) };
        let row = line.trim_matches(separator).split(separator).enumerate();
        let row = row.map(|(number, cell)| match cell.trim() {
            cell if is_head || cell.is_empty() || !cells.contains(&number) => cell,
            _ => "_",
        });
        row.collect::<Vec<_>>().join(" | ")
    });
    lines.map(|line| line + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn masked(command: &str, output: &str) -> String {
        let words: Vec<String> = command.split(' ').map(str::to_owned).collect();
        apply(&words, output.as_bytes())
    }

    #[test]
    fn every_mask_has_a_reason() {
        let names = MASKS.iter().filter(|mask| mask.why != EACH_RUN);
        let names: std::collections::BTreeSet<_> = names.map(|mask| mask.why.to_owned()).collect();
        assert_eq!(names, balsa_testkit::etcd::listed_differences("etcdctl"));
    }

    #[test]
    fn only_the_text_after_a_mark_is_masked() {
        assert_eq!(
            masked("put a b", r#"{"header":{"revision":7,"raft_term":2},"raft_term":33}"#),
            r#"{"header":{"revision":7,"raft_term":_},"raft_term":_}"#
        );
        assert_eq!(
            masked("get a", "\"RaftTerm\" : 2\n\"Version\" : 2\n"),
            "\"RaftTerm\" : _\n\"Version\" : 2\n"
        );
        assert_eq!(masked("get a", r#"{"version":"1"}"#), r#"{"version":"1"}"#);
        assert_eq!(masked("endpoint status -w json", r#"{"version":"1"}"#), r#"{"version":"_"}"#);
        assert_eq!(
            masked("endpoint health", "a is healthy: took = 3ms\nb\n"),
            "a is healthy: took = _\nb\n"
        );
    }

    #[test]
    fn cells_are_masked_in_lines_and_in_tables() {
        assert_eq!(masked("endpoint hashkv", "a:1, 77, 8\n"), "a:1 | _ | 8\n");
        let table = "┌──┬─┐\n│ E │ HASH │\n├──┼─┤\n│ a │ 7 │\n└──┴─┘\n";
        assert_eq!(
            masked("endpoint hashkv -w table", table),
            "┌┬┐─\nE | HASH\n├┼┤─\na | _\n└┴┘─\n"
        );
        assert_eq!(masked("get a -w table", table), table, "an unrelated table was masked");
    }
}
