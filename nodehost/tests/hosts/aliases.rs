//! Both public names of a type work in constructors and patterns. These checks run at compile time.

use longboat::*;

const _: fn() -> InitialMembers = || FirstMembers::voters([]);
const _: fn(RetryError) -> u32 = |GaveUp { attempts, .. }| attempts;
const _: fn(ConsistencyReport) -> Index = |Verdict { index, .. }| index;
