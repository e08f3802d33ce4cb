//! A small, fast, seeded random number generator that gives the same sequence on every machine.
//!
//! A seed defines a root stream, from which each component forks an independent stream by name.
//! Drawing more numbers from one stream does not affect the other streams. A change to one part of
//! the simulator therefore leaves the random choices of the other parts intact.

/// A stream of random numbers: xoshiro256** (Blackman and Vigna, 2018), seeded through SplitMix64
/// (Steele, Lea and Flood, 2014).
///
/// Tests and the simulator use this generator, and the stores use it to derive identifiers from a
/// seed. It is not suitable for secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Random {
    /// The stream's seed. Forks depend on the seed, not on the current state.
    seed: u64,
    state: [u64; 4],
}

impl Random {
    /// Creates the stream for `seed`.
    pub fn new(seed: u64) -> Random {
        let mut mixer = seed;
        let state = [(); 4].map(|()| split_mix(&mut mixer));
        Random { seed, state }
    }

    /// Forks an independent stream. The fork depends only on the seed and `name`, not on the
    /// numbers drawn so far. Renaming a fork changes the numbers that it yields for every seed.
    pub fn fork(&self, name: &str) -> Random {
        let hash = name.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
        self.fork_number(hash)
    }

    /// Forks an independent stream identified by a number.
    pub fn fork_number(&self, number: u64) -> Random {
        let mut mixer = self.seed ^ number.rotate_left(32);
        let first = split_mix(&mut mixer);
        Random::new(first ^ number)
    }

    /// 64 random bits.
    pub fn bits(&mut self) -> u64 {
        let result = self.state[1].wrapping_mul(5).rotate_left(7).wrapping_mul(9);
        let shifted = self.state[1] << 17;
        self.state[2] ^= self.state[0];
        self.state[3] ^= self.state[1];
        self.state[1] ^= self.state[2];
        self.state[0] ^= self.state[3];
        self.state[2] ^= shifted;
        self.state[3] = self.state[3].rotate_left(45);
        result
    }

    /// A number in `0..bound`.
    ///
    /// # Panics
    ///
    /// If `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "the bound must be positive");
        let wide = u128::from(self.bits()) * u128::from(bound);
        (wide >> 64) as u64
    }

    /// A number in `low..=high`.
    ///
    /// # Panics
    ///
    /// If `low` is above `high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        assert!(low <= high, "the range {low}..={high} is empty");
        match (high - low).checked_add(1) {
            Some(width) => low + self.below(width),
            None => self.bits(),
        }
    }

    /// Returns `true` with probability `cases / 100`.
    pub fn percent(&mut self, cases: u64) -> bool {
        self.below(100) < cases
    }

    /// Returns `true` with probability `cases / 1000`.
    pub fn per_mille(&mut self, cases: u64) -> bool {
        self.below(1000) < cases
    }

    /// Returns `true` with probability `1 / cases`.
    ///
    /// # Panics
    ///
    /// If `cases` is 0.
    pub fn one_in(&mut self, cases: u64) -> bool {
        self.below(cases) == 0
    }

    /// A random item, or `None` if the slice is empty.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        if items.is_empty() {
            return None;
        }
        items.get(self.below(items.len() as u64) as usize)
    }

    /// Shuffles the items (Fisher–Yates).
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            let other = self.below(last as u64 + 1) as usize;
            items.swap(last, other);
        }
    }
}

/// A step of SplitMix64: adds the golden ratio to `state`, and returns the sum with its bits mixed.
pub(crate) fn split_mix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// SplitMix64's published first outputs for the seed 1234567.
    #[test]
    fn split_mix_matches_the_reference_output() {
        let mut state = 1_234_567;
        let drawn = [(); 3].map(|()| split_mix(&mut state));
        assert_eq!(
            drawn,
            [6_457_827_717_110_365_317, 3_203_168_211_198_807_973, 9_817_491_932_198_370_423]
        );
    }

    #[test]
    fn a_fork_does_not_depend_on_what_was_drawn() {
        let mut root = Random::new(7);
        let before = root.fork("disk");
        root.bits();
        assert_eq!(before, root.fork("disk"));
        assert_ne!(before, root.fork("network"));
        assert_ne!(before, Random::new(8).fork("disk"));
        assert_ne!(root.fork_number(1), root.fork_number(2));
    }

    #[test]
    fn numbers_stay_in_their_range_and_reach_its_ends() {
        let mut rng = Random::new(3);
        let drawn: Vec<u64> = (0..1000).map(|_| rng.between(5, 9)).collect();
        for wanted in 5..=9 {
            assert!(drawn.contains(&wanted), "{wanted} is never drawn");
        }
        assert!(drawn.iter().all(|number| (5..=9).contains(number)));
        let hits = (0..10_000).filter(|_| rng.per_mille(100)).count();
        assert!((800..1200).contains(&hits), "{hits} of 10,000 is not a tenth");
    }

    #[test]
    fn a_shuffle_keeps_the_items() {
        let mut rng = Random::new(11);
        let mut items: Vec<u32> = (0..20).collect();
        rng.shuffle(&mut items);
        assert_ne!(items, (0..20).collect::<Vec<u32>>());
        items.sort_unstable();
        assert_eq!(items, (0..20).collect::<Vec<u32>>());
        assert_eq!(rng.pick::<u8>(&[]), None);
    }
}
