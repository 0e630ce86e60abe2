//! Divides one limit among several gateways, for the time until the next round.
//!
//! The gateways exchange their demands through the upstream. All compute the same shares from the same numbers. A
//! gateway without demand keeps a small share, so that its first request does not have to wait for a round.

/// The part of an equal share that a gateway has without demand, in hundredths.
const IDLE_PART: u64 = 10;

/// Divides `total` among gateways by their demands. The sum of the shares is exactly `total`. Demands that fit are met,
/// other gateways get a fair share, and the rest is divided equally.
pub fn divide(total: u64, demands: &[u64]) -> Vec<u64> {
    if demands.is_empty() {
        return Vec::new();
    }
    let count = demands.len() as u64;
    let idle = u64::try_from(u128::from(total / count) * u128::from(IDLE_PART) / 100)
        .expect("invariant: a part does not exceed the whole");
    let mut shares = vec![idle; demands.len()];
    let mut left = total - idle * count;
    let missing = |shares: &[u64], at: usize| demands[at].saturating_sub(shares[at]);
    // Start with the lowest demand. A gateway that needs less than an equal part leaves the rest to the others.
    let mut order: Vec<usize> = (0..demands.len()).collect();
    order.sort_by_key(|at| (demands[*at], *at));
    for (nth, at) in order.iter().enumerate() {
        let given = missing(&shares, *at).min(left / (count - nth as u64));
        shares[*at] += given;
        left -= given;
    }
    // Divide the rest equally. The remainder of this division goes to the gateways with the highest demands.
    let (each, mut odd) = (left / count, left % count);
    for at in order.into_iter().rev() {
        let extra = u64::from(odd > 0);
        shares[at] += each + extra;
        odd -= extra;
    }
    shares
}

/// The share of a gateway that cannot reach the upstream, or whose share has expired: an equal part. `gateways` is
/// their last known number.
pub fn alone(total: u64, gateways: u64) -> u64 {
    total / gateways.max(1)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn shares_sum_up_and_are_fair(total in 0u64..1_000_000, demands in prop::collection::vec(0u64..400_000, 1..9)) {
            let shares = divide(total, &demands);
            prop_assert_eq!(shares.iter().sum::<u64>(), total);
            let equal = total / demands.len() as u64;
            for (share, demand) in shares.iter().zip(&demands) {
                // Each gateway gets its demand or nearly an equal part, whichever is less.
                prop_assert!(*share >= (*demand).min(equal * 9 / 10), "{share} of {demand}: {shares:?}");
                prop_assert!(*share >= equal / 10);
            }
            for (a, b) in [(0, 1), (1, 0)] {
                if demands.len() > 1 && demands[a] <= demands[b] {
                    prop_assert!(shares[a] <= shares[b] + 1, "{demands:?} {shares:?}");
                }
            }
        }

        #[test]
        fn demands_that_fit_are_met(demands in prop::collection::vec(100u64..400_000, 1..9)) {
            let total = demands.iter().sum::<u64>();
            let total = total + total / 10;
            for (share, demand) in divide(total, &demands).iter().zip(&demands) {
                prop_assert!(share >= demand);
            }
        }
    }

    #[test]
    fn busy_gateways_get_the_unused_shares_of_idle_ones() {
        assert_eq!(divide(200, &[1_000, 0, 0, 0]), [185, 5, 5, 5]);
        assert_eq!(divide(200, &[1_000, 1_000, 0, 0]), [95, 95, 5, 5]);
        assert_eq!(divide(200, &[0, 0, 0, 0]), [50, 50, 50, 50]);
        assert_eq!(divide(200, &[]), Vec::<u64>::new());
        assert_eq!((alone(200, 4), alone(200, 0)), (50, 200));
    }
}
