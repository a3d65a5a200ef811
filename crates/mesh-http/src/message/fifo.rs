//! A queue that stores its first item inline. Most per-request queues never hold a second item, so
//! they never allocate.

use std::collections::VecDeque;

/// A FIFO queue that only allocates when it holds more than one item.
#[derive(Debug)]
pub struct Fifo<T> {
    /// `None` only if the whole queue is empty.
    first: Option<T>,
    rest: VecDeque<T>,
}

impl<T> Default for Fifo<T> {
    fn default() -> Self {
        Self { first: None, rest: VecDeque::new() }
    }
}

impl<T> Fifo<T> {
    pub fn push_back(&mut self, item: T) {
        match &self.first {
            None => self.first = Some(item),
            Some(_) => self.rest.push_back(item),
        }
    }

    pub fn pop_front(&mut self) -> Option<T> {
        std::mem::replace(&mut self.first, self.rest.pop_front())
    }

    pub fn front_mut(&mut self) -> Option<&mut T> {
        self.first.as_mut()
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.first.iter().chain(&self.rest)
    }

    pub fn is_empty(&self) -> bool {
        self.first.is_none()
    }

    pub fn len(&self) -> usize {
        usize::from(self.first.is_some()) + self.rest.len()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn fifo_matches_vecdeque_model(steps in prop::collection::vec(any::<Option<u8>>(), 0..100)) {
            let (mut fifo, mut queue) = (Fifo::default(), VecDeque::new());
            for step in steps {
                match step {
                    Some(item) => {
                        fifo.push_back(item);
                        queue.push_back(item);
                    }
                    None => prop_assert_eq!(fifo.pop_front(), queue.pop_front()),
                }
                prop_assert_eq!((fifo.len(), fifo.is_empty()), (queue.len(), queue.is_empty()));
                prop_assert_eq!(fifo.front_mut(), queue.front_mut());
            }
        }
    }
}
