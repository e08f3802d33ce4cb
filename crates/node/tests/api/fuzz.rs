//! Runs the fuzz target for tokens on its corpus, and on some random inputs.

#[path = "../../../../fuzz/src/tokens.rs"]
mod tokens;
#[path = "../../../../fuzz/src/without_fuzzer.rs"]
mod without_fuzzer;

#[test]
fn no_bytes_are_a_valid_token() {
    without_fuzzer::run("tokens", 2000, tokens::tokens);
}
