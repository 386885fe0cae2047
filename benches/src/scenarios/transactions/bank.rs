//! Accounts, and the transfers between them. No transfer changes the total of the balances.

use crate::BoxError;
use longboat_txn::{Db, Entry, Error, Span, Tx};
use std::future::ready;
use std::ops::Range;

/// The value of a new account. A balance may become negative, so every transfer writes.
pub(crate) const OPENING_BALANCE: [u8; 8] = 1_000_i64.to_be_bytes();

pub(crate) fn key(account: u32) -> Vec<u8> {
    [b"a", &account.to_be_bytes()[..]].concat()
}

pub(crate) fn span(accounts: &Range<u32>) -> Span {
    Span::from(key(accounts.start)..key(accounts.end))
}

fn balance(value: &[u8]) -> i64 {
    i64::from_be_bytes(value.try_into().expect("a balance has 8 bytes"))
}

/// Two different accounts among the first `accounts`.
pub(crate) fn random_pair(accounts: u32) -> [u32; 2] {
    let from = fastrand::u32(..accounts);
    [from, (from + fastrand::u32(1..accounts)) % accounts]
}

pub(crate) fn open(db: &Db, accounts: u32) -> Result<(), Error> {
    let opening = db.transact(|tx| {
        (0..accounts).for_each(|account| tx.put(key(account), OPENING_BALANCE));
        ready(Ok(()))
    });
    opening.wait()
}

/// Moves one unit from the first account to the second account.
pub(crate) async fn transfer(tx: Tx, pair: [u32; 2]) -> Result<(), Error> {
    let values = tx.get_many(pair.map(key)).await?;
    for ((account, value), change) in pair.into_iter().zip(values).zip([-1, 1]) {
        let balance = balance(&value.expect("no account is ever deleted"));
        tx.put(key(account), (balance + change).to_be_bytes());
    }
    Ok(())
}

/// Reads the accounts in one transaction, and checks their total.
pub(crate) fn audit(db: &Db, accounts: &Range<u32>) -> Result<(), BoxError> {
    let entries = db.transact(async |tx| tx.scan(span(accounts), usize::MAX).await).wait()?;
    check_total(&entries, accounts)
}

/// Checks the result of a scan of `accounts`.
pub(crate) fn check_total(entries: &[Entry], accounts: &Range<u32>) -> Result<(), BoxError> {
    let total = entries.iter().map(|entry| balance(&entry.value)).sum::<i64>();
    let expected = accounts.len() as i64 * balance(&OPENING_BALANCE);
    if (entries.len(), total) == (accounts.len(), expected) {
        return Ok(());
    }
    Err(format!("the accounts {accounts:?} have {} rows and a total of {total}, not {expected}", entries.len()).into())
}
