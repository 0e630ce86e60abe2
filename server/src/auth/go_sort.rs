//! Go's `sort.Sort`, which is not stable.
//!
//! etcd uses it to sort the permissions of a role by key. If several permissions begin with the same key, their order
//! decides which one the next grant replaces, and so how the role is stored. All members must store the same bytes, so
//! this code repeats the steps of Go 1.19 and later. Older Go releases order equal elements differently.

/// Ranges up to this length are sorted by insertion.
const INSERTION_MAX: usize = 12;
/// From this length on, the pivot is chosen from three medians, and single misplaced elements are moved.
const LONG: usize = 50;

/// Sorts `data` in the same order as Go.
pub fn sort<T>(data: &mut [T], is_less: impl Fn(&T, &T) -> bool) {
    let limit = data.len().bit_width();
    let end = data.len();
    Sorter { data, is_less }.sort(0, end, limit);
}

/// The order of the elements, guessed from a sample.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Hint {
    Unknown,
    Increasing,
    Decreasing,
}

struct Sorter<'d, T, F> {
    data: &'d mut [T],
    is_less: F,
}

impl<T, F: Fn(&T, &T) -> bool> Sorter<'_, T, F> {
    fn less(&self, a: usize, b: usize) -> bool {
        (self.is_less)(&self.data[a], &self.data[b])
    }

    fn swap(&mut self, a: usize, b: usize) {
        self.data.swap(a, b);
    }

    /// Sorts `start..end`. After `limit` bad pivots it changes to heapsort.
    fn sort(&mut self, mut start: usize, mut end: usize, mut limit: u32) {
        let (mut is_balanced, mut is_partitioned) = (true, true);
        loop {
            let len = end - start;
            if len <= INSERTION_MAX {
                return self.sort_by_insertion(start, end);
            }
            if limit == 0 {
                return self.sort_by_heap(start, end);
            }
            if !is_balanced {
                self.break_patterns(start, end);
                limit -= 1;
            }
            let (mut pivot, mut hint) = self.choose_pivot(start, end);
            if hint == Hint::Decreasing {
                self.data[start..end].reverse();
                pivot = end - 1 - (pivot - start);
                hint = Hint::Increasing;
            }
            if is_balanced && is_partitioned && hint == Hint::Increasing && self.finish_sorted(start, end) {
                return;
            }
            if start > 0 && !self.less(start - 1, pivot) {
                start = self.partition_equal(start, end, pivot);
                continue;
            }
            let (middle, was_partitioned) = self.partition(start, end, pivot);
            is_partitioned = was_partitioned;
            let (left, right) = (middle - start, end - middle);
            if left < right {
                is_balanced = left >= len / 8;
                self.sort(start, middle, limit);
                start = middle + 1;
            } else {
                is_balanced = right >= len / 8;
                self.sort(middle + 1, end, limit);
                end = middle;
            }
        }
    }

    fn sort_by_insertion(&mut self, start: usize, end: usize) {
        for next in start + 1..end {
            self.sink(next, start);
        }
    }

    /// Moves an element down while it is less than the element before it, but not below `bottom`.
    fn sink(&mut self, mut at: usize, bottom: usize) {
        while at > bottom && self.less(at, at - 1) {
            self.swap(at, at - 1);
            at -= 1;
        }
    }

    fn sort_by_heap(&mut self, start: usize, end: usize) {
        let len = end - start;
        for root in (0..=(len - 1) / 2).rev() {
            self.sift_down(start, root, len);
        }
        for last in (0..len).rev() {
            self.swap(start, start + last);
            self.sift_down(start, 0, last);
        }
    }

    fn sift_down(&mut self, start: usize, mut root: usize, len: usize) {
        loop {
            let mut child = 2 * root + 1;
            if child >= len {
                return;
            }
            if child + 1 < len && self.less(start + child, start + child + 1) {
                child += 1;
            }
            if !self.less(start + root, start + child) {
                return;
            }
            self.swap(start + root, start + child);
            root = child;
        }
    }

    /// Moves elements less than the pivot to the front. Returns the position of the pivot, and true if nothing had to
    /// be moved.
    fn partition(&mut self, start: usize, end: usize, pivot: usize) -> (usize, bool) {
        self.swap(start, pivot);
        let (mut low, mut high) = (start + 1, end - 1);
        let mut was_partitioned = true;
        loop {
            while low <= high && self.less(low, start) {
                low += 1;
            }
            while low <= high && !self.less(high, start) {
                high -= 1;
            }
            if low > high {
                self.swap(high, start);
                return (high, was_partitioned);
            }
            self.swap(low, high);
            low += 1;
            high -= 1;
            was_partitioned = false;
        }
    }

    /// Separates elements equal to the pivot from greater ones. No element is less than the pivot. Returns the start of
    /// the greater ones.
    fn partition_equal(&mut self, start: usize, end: usize, pivot: usize) -> usize {
        self.swap(start, pivot);
        let (mut low, mut high) = (start + 1, end - 1);
        loop {
            while low <= high && !self.less(start, low) {
                low += 1;
            }
            while low <= high && self.less(start, high) {
                high -= 1;
            }
            if low > high {
                return low;
            }
            self.swap(low, high);
            low += 1;
            high -= 1;
        }
    }

    /// Sorts a range in which only a few elements are misplaced. Returns false if there were too many.
    fn finish_sorted(&mut self, start: usize, end: usize) -> bool {
        let mut next = start + 1;
        for _ in 0..5 {
            while next < end && !self.less(next, next - 1) {
                next += 1;
            }
            if next == end {
                return true;
            }
            if end - start < LONG {
                return false;
            }
            self.swap(next, next - 1);
            if next - start >= 2 {
                // Go moves the element down to the start of the slice, not only to the start of the range.
                self.sink(next - 1, 0);
            }
            let mut up = next + 1;
            while up < end && self.less(up, up - 1) {
                self.swap(up, up - 1);
                up += 1;
            }
        }
        false
    }

    /// Swaps some elements at pseudorandom positions, which are the same each time.
    fn break_patterns(&mut self, start: usize, end: usize) {
        let len = end - start;
        let mut random = len as u64;
        let mask = (1usize << len.bit_width()) - 1;
        let middle = start + len / 4 * 2;
        for at in middle - 1..=middle + 1 {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            let other = random as usize & mask;
            self.swap(at, start + if other >= len { other - len } else { other });
        }
    }

    fn choose_pivot(&self, start: usize, end: usize) -> (usize, Hint) {
        let len = end - start;
        let mut swaps = 0;
        let mut sample = [1, 2, 3].map(|quarter| start + len / 4 * quarter);
        if len >= LONG {
            sample = sample.map(|at| self.median([at - 1, at, at + 1], &mut swaps));
        }
        let pivot = self.median(sample, &mut swaps);
        let hint = match swaps {
            0 => Hint::Increasing,
            12 => Hint::Decreasing,
            _ => Hint::Unknown,
        };
        (pivot, hint)
    }

    fn median(&self, [mut a, mut b, mut c]: [usize; 3], swaps: &mut u32) -> usize {
        let mut order = |low: &mut usize, high: &mut usize| {
            if self.less(*high, *low) {
                std::mem::swap(low, high);
                *swaps += 1;
            }
        };
        order(&mut a, &mut b);
        order(&mut b, &mut c);
        order(&mut a, &mut b);
        b
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::test_numbers::{Hash, Numbers};

    /// Elements with few different keys, each with its original position.
    type Item = (u64, usize);

    fn sorted(list: &mut [Item], hash: &mut Hash) {
        sort(list, |a, b| a.0 < b.0);
        list.iter().for_each(|(_, id)| hash.add(&(*id as u16).to_le_bytes()));
    }

    #[test]
    fn equal_elements_end_up_where_go_puts_them() {
        let mut numbers = Numbers::after_the_trees();
        let (mut list, mut hash) = (Vec::new(), Hash::default());
        for id in 0..150 {
            list.push((numbers.below(12), id));
            sort(&mut list, |a, b| a.0 < b.0);
            list.iter().for_each(|(_, id)| hash.add(&[*id as u8]));
        }
        assert_eq!(hash.value(), 0x99c9_d358, "what a list comes to that grows by one each time, by Go 1.26");
        let mut hash = Hash::default();
        for round in 0..300 {
            let len = numbers.below(400) as usize;
            let keys = 1 + numbers.below(300);
            let key = |id: usize, numbers: &mut Numbers| {
                let key = numbers.below(keys);
                if round % 3 == 1 { (len - id) as u64 } else { key }
            };
            let mut list: Vec<Item> = (0..len).map(|id| (key(id, &mut numbers), id)).collect();
            sorted(&mut list, &mut hash);
        }
        assert_eq!(hash.value(), 0xf33f_afff, "what lists of any kind come to, by Go 1.26");
    }
}
