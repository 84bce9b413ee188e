//! Keeps one copy of each distinct value, and names it by a number. So a global state is a few
//! words, cheap to copy and to compare, and each step of a role is worked out only once.
//!
//! This is valid because a role is a plain value and deterministic (the role contract): equal
//! values do the same with equal events.

use std::cell::RefCell;
use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hash, Hasher};
use std::rc::Rc;

/// Distinct values by number.
pub(crate) struct Interner<T> {
    numbers: RefCell<HashMap<Rc<T>, u32, Mixing>>,
    values: RefCell<Vec<Rc<T>>>,
}

impl<T: Eq + Hash> Interner<T> {
    pub(crate) fn new() -> Self {
        Interner { numbers: RefCell::default(), values: RefCell::default() }
    }

    /// The number of `value`.
    pub(crate) fn number(&self, value: T) -> u32 {
        *self.numbers.borrow_mut().entry(Rc::new(value)).or_insert_with_key(|value| {
            self.values.borrow_mut().push(value.clone());
            u32::try_from(self.len() - 1).unwrap()
        })
    }

    pub(crate) fn get(&self, number: u32) -> Rc<T> {
        self.values.borrow()[number as usize].clone()
    }

    pub(crate) fn len(&self) -> usize {
        self.values.borrow().len()
    }
}

/// Results by their input.
pub(crate) struct Memo<K, V>(RefCell<HashMap<K, V, Mixing>>);

impl<K: Eq + Hash, V: Clone> Memo<K, V> {
    pub(crate) fn new() -> Self {
        Memo(RefCell::default())
    }

    /// The result of `work` for `key`, worked out once.
    #[inline]
    pub(crate) fn of(&self, key: K, work: impl FnOnce(&K) -> V) -> V {
        if let Some(known) = self.0.borrow().get(&key) {
            return known.clone();
        }
        let value = work(&key);
        self.0.borrow_mut().insert(key, value.clone());
        value
    }
}

pub(crate) type Mixing = BuildHasherDefault<Mix>;

/// A fast hasher for keys that consist of numbers.
#[derive(Default)]
pub(crate) struct Mix(u64);

impl Hasher for Mix {
    #[inline]
    fn finish(&self) -> u64 {
        self.0 ^ (self.0 >> 29)
    }

    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks();
        words.iter().for_each(|word| self.write_u64(u64::from_le_bytes(*word)));
        self.write_u64(rest.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)));
    }

    #[inline]
    fn write_u8(&mut self, number: u8) {
        self.write_u64(number.into());
    }

    #[inline]
    fn write_u32(&mut self, number: u32) {
        self.write_u64(number.into());
    }

    #[inline]
    fn write_u64(&mut self, number: u64) {
        self.0 = (self.0.rotate_left(23) ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    #[inline]
    fn write_usize(&mut self, number: usize) {
        self.write_u64(number as u64);
    }
}
