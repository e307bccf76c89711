//! Generates the engine's machine code once, in this crate.
//!
//! Rust generates a generic function in each crate that calls it, at that crate's level of optimisation. The exception
//! is a function with `#[inline(never)]`: if a dependency already has an instance of it, callers link to that one.
//! So the large and the hot methods of [`Engine`] have that attribute, and this module names each of them.
//!
//! A method that is missing here still works. It only makes the crates that call it slower to build.

use std::hint::black_box;

use crate::documents::{AutomergeDocument, Document};
use crate::{Engine, EngineBuilder, Job};

/// Nothing calls this function. It is public so that the compiler generates it, with all that it names.
#[doc(hidden)]
#[inline(never)]
pub fn instantiate() {
    name_methods::<AutomergeDocument>();

    // Only tests and the simulator use the model.
    #[cfg(feature = "planted")]
    name_methods::<crate::documents::ModelDocument>();
}

fn name_methods<D: Document>() {
    black_box([
        Engine::<D>::allow_direct_route as *const (),
        Engine::<D>::avoid_direct_route as *const (),
        Engine::<D>::begin_handover as *const (),
        Engine::<D>::cancel_handover as *const (),
        Engine::<D>::cap_catch_up as *const (),
        Engine::<D>::changes_since as *const (),
        Engine::<D>::completeness as *const (),
        Engine::<D>::confirm as *const (),
        Engine::<D>::confirm_roots as *const (),
        Engine::<D>::cover as *const (),
        Engine::<D>::dismiss as *const (),
        Engine::<D>::edit_with as *const (),
        Engine::<D>::edited_since as *const (),
        Engine::<D>::expire_documents as *const (),
        Engine::<D>::force_leave as *const (),
        Engine::<D>::give_up_zone as *const (),
        Engine::<D>::handle_damage as *const (),
        Engine::<D>::handle_datagram as *const (),
        Engine::<D>::handle_partial_frame as *const (),
        Engine::<D>::handle_session as *const (),
        Engine::<D>::handle_storage as *const (),
        Engine::<D>::handle_timeout as *const (),
        Engine::<D>::handle_verdict as *const (),
        Engine::<D>::history_part as *const (),
        Engine::<D>::history_status as *const (),
        Engine::<D>::introduce as *const (),
        Engine::<D>::join as *const (),
        Engine::<D>::keep_session as *const (),
        Engine::<D>::leave as *const (),
        Engine::<D>::list as *const (),
        Engine::<D>::new as *const (),
        Engine::<D>::place as *const (),
        Engine::<D>::poll as *const (),
        Engine::<D>::poll_deadline as *const (),
        Engine::<D>::poll_output as *const (),
        Engine::<D>::put_all as *const (),
        Engine::<D>::queues as *const (),
        Engine::<D>::read_with as *const (),
        Engine::<D>::remove_held as *const (),
        Engine::<D>::retain as *const (),
        Engine::<D>::review as *const (),
        Engine::<D>::scopes as *const (),
        Engine::<D>::scrub as *const (),
        Engine::<D>::set_wall as *const (),
        Engine::<D>::store_value_within as *const (),
        Engine::<D>::summary as *const (),
        Engine::<D>::switch_to_circuit as *const (),
        Engine::<D>::transfer as *const (),
        Engine::<D>::version as *const (),
        Engine::<D>::visit_names as *const (),
        EngineBuilder::<D>::build as *const (),
        Job::<D>::run as *const (),
    ]);
}
