//! Process tests that saturate a node or abuse it.

mod clocks;
mod efficiency;
mod expensive_requests;
mod idle;
mod invalid_input;
mod many_watches;
mod neighbours;
mod networks;
mod overload;
