//! Boxes a large future without copying it.

use std::pin::Pin;

/// Like `Box::pin(make())`, for the futures of every request.
///
/// `Box::pin` builds its value on the stack and copies all of it, although a new future consists mostly of
/// uninitialized bytes. If the allocation comes first, the compiler writes only the arguments, and in place.
#[inline]
pub fn pin_in_place<F>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    let memory = Box::new_uninit();
    Box::into_pin(Box::write(memory, make()))
}
