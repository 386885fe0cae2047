//! `Messages`: stands in for a state machine whose code a client lacks.

use longboat_rsm::{Codec, DynMachine, Machine, MachineKind, OutputCodec};
use std::convert::Infallible;
use std::marker::PhantomData;

/// The commands `C`, outputs `O`, queries `Q` and answers `A` of an on-disk state machine that supports sessions.
///
/// The type has no values, so no replica runs it. It only types a [`Client`](super::Client), which
/// [`Clients::client_with_alias`](super::Clients::client_with_alias) ties to the real state machine.
pub struct Messages<C, O, Q, A> {
    never: Infallible,
    requests: PhantomData<fn(C, Q)>,
    results: PhantomData<fn(O, A)>,
}

/// The [`Messages`] of the state machine `S`.
pub type MessagesOf<S> =
    Messages<<S as Machine>::Command, <S as Machine>::Output, <S as Machine>::Query, <S as Machine>::Answer>;

impl<C: Codec, O: Codec, Q: Codec, A: Codec> Machine for Messages<C, O, Q, A> {
    type Command = C;
    type Output = O;
    type Query = Q;
    type Answer = A;
    const KIND: MachineKind = MachineKind::OnDisk;

    fn session_results() -> Option<OutputCodec<O>> {
        Some(OutputCodec::new())
    }

    fn into_dyn(self) -> Box<dyn DynMachine> {
        match self.never {}
    }
}
