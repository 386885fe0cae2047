use super::machines::{Bug, Command, Exclusive};
use longboat::bytes::BytesMut;
use longboat::testing::{BatchError, CommandBatch};
use longboat::*;

#[test]
fn a_batch_drives_apply_batch() {
    let commands = [Command::Deposit(1, 5), Command::Deposit(1, 6), Command::Close(1)].map(Postcard);
    let batch = CommandBatch::starting_at(Index(7), commands).unwrap();
    let mut outputs = Vec::new();
    Exclusive::new(Bug::None).apply_batch(&mut batch.commands(), &mut outputs).unwrap();
    assert_eq!(outputs, [5, 11, 11]);
    assert_eq!(batch.commands().map(|(index, _)| index.0).collect::<Vec<_>>(), [7, 8, 9]);
}

#[test]
fn a_batch_that_no_log_could_hold_is_refused() {
    let batch = |indexes: &[u64]| {
        let batch = CommandBatch::new(indexes.iter().map(|index| (Index(*index), ())))?;
        Ok(batch.commands().map(|(index, ())| index.0).collect::<Vec<_>>())
    };
    assert_eq!(batch(&[5, 65_540]), Ok(vec![5, 65_540]));
    assert_eq!(batch(&[5, 65_541]), Err(BatchError::TooLarge(Index(65_541))));
    assert_eq!(batch(&[]), Err(BatchError::Empty));
    for indexes in [&[0][..], &[2, 2], &[2, 1], &[u64::MAX]] {
        assert_eq!(batch(indexes), Err(BatchError::Index(Index(*indexes.last().unwrap()))));
    }
    let large = CommandBatch::starting_at(Index(1), [vec![0u8; 16 << 20], vec![0]]);
    assert_eq!(large.unwrap_err(), BatchError::TooLarge(Index(2)));

    struct Unreadable;
    impl Codec for Unreadable {
        fn encode(&self, _: &mut BytesMut) {}
        fn decode(_: Payload<'_>) -> Result<Self, CodecError> {
            Err(CodecError("no".to_owned()))
        }
    }
    assert!(matches!(CommandBatch::new([(Index(1), Unreadable)]), Err(BatchError::Codec(Index(1), _))));
}
