//! The rules of fairness and borrowing, one example each.

use balsa_memory_budget::{Account, Borrower, ClientIdentity, Limits, Meter, Pool};

use crate::Request;

fn pool(common: u64, reserve: u64, share: u64) -> Pool {
    Pool::new(Limits { common, reserve, share, minimum: 0 })
}

#[test]
fn accounts_take_turns() {
    let pool = pool(1, 0, 1);
    let flooding = pool.account();
    let quiet = pool.account();
    let mut flood: Vec<_> = (0..100).map(|_| Request::new(&flooding, 1)).collect();
    let mut single = Request::new(&quiet, 1);
    assert!(!single.is_served() && flooding.blocks_a_request());
    flood.remove(0);
    assert!(single.is_served() && !flood[0].is_served());
    drop(single);
    assert!(flood[0].is_served() && !flood[1].is_served());
}

/// Opens this many accounts of one user.
fn connections(pool: &Pool, user: &str, count: usize) -> Vec<Account> {
    (0..count).map(|_| pool.account_of(&ClientIdentity::User(user.into()))).collect()
}

/// Releases one permit after another, and returns the names of the requests as they are served.
fn order_of_service(mut requests: Vec<(&str, Request)>) -> String {
    let mut order = Vec::new();
    while let Some(index) = requests.iter_mut().position(|(_, request)| request.is_served()) {
        order.push(requests.remove(index).0);
    }
    order.join(" ")
}

#[test]
fn identities_take_turns_and_so_do_the_accounts_of_each() {
    let pool = pool(1, 0, 1);
    let flooder = connections(&pool, "flooder", 3);
    let quiet = &connections(&pool, "quiet", 1)[0];
    let accounts = [("a", &flooder[0]), ("b", &flooder[1]), ("c", &flooder[2]), ("quiet", quiet)];
    let twice = accounts.iter().flat_map(|account| [account, account]);
    let requests = twice.map(|(name, account)| (*name, Request::new(account, 1))).collect();
    assert_eq!(order_of_service(requests), "a b quiet c quiet a b c");
}

#[test]
fn a_small_request_overtakes_a_large_one_of_its_own_identity() {
    let pool = pool(100, 0, 100);
    let user = connections(&pool, "user", 3);
    let _held = user[0].try_acquire(10);
    let brief = user[0].try_acquire(80);
    let mut large = Request::new(&user[1], 100);
    let mut small = Request::new(&user[2], 20);
    drop(brief);
    assert!(small.is_served() && !large.is_served());
}

#[test]
fn no_number_of_connections_takes_the_whole_reserve() {
    let pool = Pool::new(Limits { common: 10, reserve: 100, share: 10, minimum: 5 });
    let flooder = connections(&pool, "flooder", 200);
    let hoard =
        |account| std::iter::from_fn(|| Account::try_acquire(account, 1)).collect::<Vec<_>>();
    let _held: Vec<_> = flooder.iter().map(hoard).collect();
    assert_eq!(pool.usage().used, 10 + 50);
    assert!(connections(&pool, "late", 1)[0].try_acquire(5).is_some());
}

#[test]
fn the_ceiling_limits_an_identity_over_all_its_accounts_until_it_is_lifted() {
    let pool = pool(1000, 1000, 1000);
    pool.set_ceiling(Some(2));
    let flooder = connections(&pool, "flooder", 3);
    let mut flood = [0, 0, 0, 1, 2].map(|account| Some(Request::new(&flooder[account], 1)));
    let served = |flood: &mut [Option<Request>; 5]| {
        flood.each_mut().map(|request| request.as_mut().is_some_and(Request::is_served))
    };
    assert_eq!(served(&mut flood), [true, true, false, false, false]);
    assert!(connections(&pool, "quiet", 1)[0].try_acquire(50).is_some());

    let own = pool.account();
    assert!([own.try_acquire(5), own.try_acquire(5)].iter().all(Option::is_some));

    flood[0] = None;
    flood[1] = None;
    flood[0] = Some(Request::new(&flooder[0], 1));
    flood[2] = None;
    assert_eq!(served(&mut flood), [false, false, false, true, true], "its accounts take turns");

    pool.set_ceiling(None);
    assert_eq!(served(&mut flood), [true, false, false, true, true]);
}

#[test]
fn a_large_request_is_overtaken_only_while_it_waits_for_older_permits() {
    let pool = pool(100, 0, 100);
    let [first, second, third] = [(); 3].map(|()| pool.account());
    let held = first.try_acquire(10);
    let brief = first.try_acquire(40);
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
fn every_account_gets_the_minimum_while_the_reserve_lasts() {
    let pool = Pool::new(Limits { common: 10, reserve: 7, share: 10, minimum: 3 });
    let _all = pool.account().try_acquire(10);
    let permits = [4, 3, 3, 3].map(|amount| pool.account().try_acquire(amount));
    assert_eq!(permits.each_ref().map(Option::is_some), [false, true, true, false]);
}

#[test]
fn an_account_with_its_share_delays_only_itself() {
    let pool = pool(100, 0, 10);
    let greedy = pool.account();
    let other = pool.account();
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
    let greedy = pool.account();
    let quiet = pool.account();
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

#[test]
fn a_request_may_lose_its_turn_and_get_it_back_while_it_is_overtaken() {
    let pool = pool(100, 0, 50);
    let [older, waiting, overtaking] = [(); 3].map(|()| pool.account());
    let old = older.try_acquire(60).expect("the pool is empty");
    let mut own = waiting.try_acquire(10).expect("there is room");
    let mut request = Request::new(&waiting, 45);
    let overtook = overtaking.try_acquire(5).expect("the request waits for an older permit");

    // The account exceeds its share for a moment, during which the pool is asked to serve.
    own.force_resize(50);
    assert!(older.try_acquire(1).is_none());
    assert!(own.try_resize(10));

    drop(overtook);
    drop(old);
    assert!(request.is_served());
}

/// Two pools that own 100 each, and share 800. The first leaves 100 of that free.
fn neighbours() -> [Pool; 2] {
    let limits = Limits { common: 100, reserve: 0, share: u64::MAX, minimum: 0 };
    Pool::sharing(800, [100, 0].map(|headroom| Borrower { limits, headroom }))
}

#[test]
fn a_pool_borrows_what_the_others_leave_except_for_its_headroom() {
    let [first, second] = neighbours().map(|pool| pool.account());
    assert!(first.try_acquire(801).is_none());
    let mut loan = first.try_acquire(800).expect("borrow 700");
    assert_eq!(second.largest(), 100 + 100);

    assert!(loan.try_resize(100));
    assert_eq!(second.largest(), 900);

    // However much the second one holds, the first leaves it room to grow.
    let _held = second.try_acquire(700).expect("borrow 600");
    assert!(!loan.try_resize(201) && loan.try_resize(200));
    assert_eq!(second.largest(), 800);
}

#[test]
fn a_repayment_serves_the_requests_of_another_pool() {
    let [first, second] = neighbours();
    let loan = first.account().try_acquire(800).expect("borrow 700");
    let _held = second.account().try_acquire(150).expect("borrow 50");
    let mut request = Request::new(&second.account(), 500);
    assert!(!request.is_served());

    drop(loan);
    assert!(request.is_served());
    assert_eq!(second.usage().used, 650);
}

#[test]
fn a_request_never_waits_for_another_pool() {
    let [first, second] = neighbours();
    let held = second.account().try_acquire(50).expect("the pool is empty");
    let mut request = Request::new(&second.account(), 890);
    let _loan = first.account().try_acquire(800).expect("borrow 700");

    drop(held);
    assert!(request.is_served());
    assert_eq!(second.usage().used, 200, "it gets what its pool can have now");
}

#[test]
fn a_loan_blocks_others_once_the_shared_part_runs_out() {
    let [first, second] = neighbours().map(|pool| pool.account());
    let _loan = first.try_acquire(500).expect("borrow 400");
    let mut other = second.try_acquire(100).expect("the pool's own part");
    assert!(!first.blocks_a_request());

    assert!(other.try_resize(350));
    assert!(first.blocks_a_request());
}
