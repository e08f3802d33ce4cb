//! Generates the spellings that Go's libraries accept for a value, to compare Balsa with etcd.
//!
//! The seed is fixed. To try another one, set `SPELLINGS_SEED`.

use balsa_raft_core::Random;

/// A seeded source of spellings.
#[derive(Debug)]
pub struct Speller {
    /// For the choices that have no method here.
    pub random: Random,
}

impl Speller {
    /// Prints the seed, which the test runner shows if the test fails.
    pub fn seeded() -> Speller {
        let seed =
            std::env::var("SPELLINGS_SEED").map_or(1, |seed| seed.parse().expect("a number"));
        println!("SPELLINGS_SEED={seed}");
        Speller { random: Random::new(seed) }
    }

    /// One of the choices.
    pub fn pick(&mut self, choices: &[impl AsRef<str>]) -> String {
        self.random.pick(choices).expect("there are choices").as_ref().to_owned()
    }

    /// An integer in a flag.
    pub fn integer(&mut self, number: u64) -> String {
        self.pick(&[
            format!("{number}"),
            format!("{number:#x}"),
            format!("0X_{number:X}"),
            format!("{number:#o}"),
            format!("0{number:o}"),
            format!("{number:#b}"),
        ])
    }

    /// A boolean in a flag.
    pub fn boolean(&mut self, value: bool) -> String {
        let words =
            [["0", "f", "F", "false", "False", "FALSE"], ["1", "t", "T", "true", "True", "TRUE"]];
        self.pick(&words[usize::from(value)])
    }

    /// A duration of whole minutes.
    pub fn minutes(&mut self, minutes: u64) -> String {
        self.pick(&[
            format!("{minutes}m"),
            format!("+{minutes}.m"),
            format!("0h{minutes}m0.0s"),
            format!("{}s", minutes * 60),
            format!("{}µs", minutes * 60_000_000),
        ])
    }

    /// The words of a flag with a value, for a tool that is built with cobra.
    pub fn option(&mut self, long: &str, short: Option<char>, value: &str) -> Vec<String> {
        let mut forms = vec![format!("--{long}={value}"), format!("--{long} {value}")];
        if let Some(short) = short {
            forms.extend(["", "=", " "].map(|between| format!("-{short}{between}{value}")));
        }
        self.pick(&forms).split(' ').map(str::to_owned).collect()
    }

    /// A command line for such a tool. The options are spread among the words, but none comes before
    /// word number `first`. The last word may follow `--`.
    pub fn line(&mut self, words: &[&str], first: usize, options: Vec<Vec<String>>) -> Vec<String> {
        let mut parts: Vec<Vec<String>> =
            words.iter().map(|word| vec![(*word).to_owned()]).collect();
        let last = parts.pop_if(|_| words.len() > 2 && self.random.one_in(4));
        for option in options {
            let at = self.random.between(first.min(parts.len()) as u64, parts.len() as u64);
            parts.insert(at as usize, option);
        }
        parts.extend(last.into_iter().flat_map(|last| [vec!["--".to_owned()], last]));
        parts.concat()
    }
}
