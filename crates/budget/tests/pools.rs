//! Pools are fair, never exceed their capacity, and never forget a waiting request.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use budget::{Account, Acquire, Limits, Meter, Permit, Pool};
use testkit::Random;

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A request whose task runs only after it was woken.
struct Request {
    future: Acquire,
    woken: Arc<Woken>,
    permit: Option<Permit>,
}

impl Request {
    fn new(account: &Account, amount: u64) -> Request {
        let woken = Arc::new(Woken(true.into()));
        let mut request = Request { future: account.acquire(amount), woken, permit: None };
        request.is_served();
        request
    }

    fn is_served(&mut self) -> bool {
        let waker = Waker::from(Arc::clone(&self.woken));
        if self.permit.is_none()
            && self.woken.0.swap(false, Ordering::Relaxed)
            && let Poll::Ready(permit) =
                Pin::new(&mut self.future).poll(&mut Context::from_waker(&waker))
        {
            self.permit = Some(permit);
        }
        self.permit.is_some()
    }
}

fn pool(common: u64, reserve: u64, share: u64) -> Pool {
    Pool::new(Limits { common, reserve, share, minimum: 0 })
}

#[test]
fn accounts_take_turns() {
    let pool = pool(1, 0, 1);
    let (flooding, quiet) = (pool.account(), pool.account());
    let mut flood: Vec<_> = (0..100).map(|_| Request::new(&flooding, 1)).collect();
    let mut single = Request::new(&quiet, 1);
    assert!(!single.is_served() && flooding.blocks_a_request());
    flood.remove(0);
    assert!(single.is_served() && !flood[0].is_served());
    drop(single);
    assert!(flood[0].is_served() && !flood[1].is_served());
}

#[test]
fn a_large_request_is_overtaken_only_while_it_waits_for_older_permits() {
    let pool = pool(100, 0, 100);
    let [first, second, third] = [(); 3].map(|()| pool.account());
    let (held, brief) = (first.try_acquire(10), first.try_acquire(40));
    let mut large = Request::new(&second, 1000);
    let mut small = Request::new(&third, 60);
    drop(brief);
    assert!(small.is_served() && first.try_acquire(1).is_some());
    drop(held);
    let mut late = Request::new(&first, 1);
    assert!(!large.is_served() && !late.is_served());
    drop(small);
    assert!(large.is_served() && !late.is_served());
    assert_eq!(pool.usage().used, 100, "it gets the whole common part");
}

#[test]
fn every_account_gets_the_minimum() {
    let pool = Pool::new(Limits { common: 10, reserve: 0, share: 10, minimum: 3 });
    let _all = pool.account().try_acquire(10);
    let permits = [3, 3, 4].map(|amount| pool.account().try_acquire(amount));
    assert_eq!(permits.each_ref().map(Option::is_some), [true, true, false]);
}

#[test]
fn an_account_with_its_share_delays_only_itself() {
    let pool = pool(100, 0, 10);
    let (greedy, other) = (pool.account(), pool.account());
    let first = Request::new(&greedy, 60);
    let mut second = Request::new(&greedy, 1);
    let mut third = Request::new(&other, 40);
    assert!(third.is_served() && !second.is_served());
    assert!(greedy.blocks_a_request() && !other.blocks_a_request());
    drop(first);
    assert!(second.is_served());
}

#[test]
fn the_reserve_has_a_quota_for_every_account() {
    let pool = pool(100, 160, 100);
    let (greedy, quiet) = (pool.account(), pool.account());
    let _all: Vec<_> = [100, 10, 10].map(|amount| Request::new(&greedy, amount)).into();
    assert_eq!((greedy.held(), pool.usage().waiting), (110, 1));
    let first = quiet.try_acquire(10).expect("acquire 10 from the reserve");
    let mut second = Request::new(&quiet, 10);
    assert!(!second.is_served());
    drop(first);
    assert!(second.is_served());
}

#[test]
fn accounts_that_never_release_leave_room_for_a_newcomer() {
    let pool = pool(1000, 0, u64::MAX);
    let hoard = || {
        let account = pool.account();
        std::iter::from_fn(|| account.try_acquire(1)).collect::<Vec<_>>()
    };
    let hoards = [hoard(), hoard(), hoard()];
    assert_eq!(hoards.each_ref().map(Vec::len), [500, 250, 125]);
}

#[test]
fn an_overdraft_makes_others_wait() {
    let pool = pool(100, 0, 100);
    let mut permit = pool.account().empty_permit();
    assert!(!permit.force_resize(150));
    let mut other = Request::new(&pool.account(), 1);
    drop(permit.split(50));
    assert!(!other.is_served());
    assert!(permit.try_resize(99) && other.is_served());
}

#[test]
fn a_meter_reports_what_it_would_need() {
    let pool = pool(100, 0, 100);
    let mut meter = Meter::new(pool.account().empty_permit(), 2).with_free(10);
    assert!(meter.add(5));
    assert_eq!(pool.usage().used, 0);
    assert!(meter.add(45) && !meter.add(1));
    assert_eq!(meter.needed(), 102);
    meter.remove(31);
    assert_eq!(meter.finish().amount(), 40);
}

/// Random requests are made, resized and dropped at any stage.
#[test]
fn the_capacity_holds_and_every_request_is_served() {
    for seed in 1..200_u64 {
        let mut random = Random::new(seed);
        let mut below = |bound| random.below(bound);
        let pool = pool(100, 16 * below(5), 1 + below(100));
        let mut accounts = [(); 4].map(|()| pool.account());
        let mut requests: Vec<Request> = Vec::new();
        for _ in 0..500 {
            let (account, at) = (below(4) as usize, below(requests.len().max(1) as u64) as usize);
            let bound = 1 + below(120);
            let amount = below(bound);
            match (below(8), requests.get_mut(at)) {
                (0, _) => accounts[account] = pool.account(),
                (1..4, _) | (_, None) => requests.push(Request::new(&accounts[account], amount)),
                (4, Some(Request { permit: Some(permit), .. })) => _ = permit.try_resize(amount),
                (4 | 5, Some(request)) => _ = request.is_served(),
                _ => drop(requests.swap_remove(at)),
            }
            assert!(pool.usage().used <= pool.usage().capacity, "seed {seed}");
        }
        while !requests.is_empty() {
            let before = requests.len();
            requests.retain_mut(|request| !request.is_served());
            assert!(requests.len() < before, "seed {seed}: {before} requests wait forever");
        }
        assert_eq!((pool.usage().used, pool.usage().waiting), (0, 0), "seed {seed}");
    }
}
