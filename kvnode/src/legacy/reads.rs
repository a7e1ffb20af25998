//! Translates between a [`ReplicaRead`] and the five other read requests of version 0.6.0.

use kvapi::Consistency;
use kvcore::Rejection;
use kvcore::partition::Record;
use kvcore::transaction::reads::{KeyRead, KeyRequest, SnapshotRequest, SnapshotResponse};
use kvredis::Reply;
use kvredis::reply::REPLY_BYTES_MAX;

use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::rpc::reads::{Part, ReplicaRead, SingleKey};

/// Converts the response to a [`ReplicaRead`] to the response that the sender expects.
pub(crate) type Translation = fn(PeerResponse) -> Result<PeerResponse, Rejection>;

/// Returns the request for a read at feature level 18.
pub(crate) fn to_level_18(mut read: ReplicaRead) -> PeerRequest {
    let Some(SingleKey { partition, key, consistency, .. }) = read.single_key() else {
        read.partitions.iter_mut().for_each(|(_, request)| request.omits_hashes = false);
        return PeerRequest::ReadSnapshots(read);
    };

    let key = key.clone();
    match read.part {
        Part::Value => PeerRequest::Read { partition, key, consistency },
        Part::Excerpt(wanted) => PeerRequest::ReadExcerpt { partition, key, wanted },
        Part::Reply(read) => PeerRequest::ReadPart { partition, key, read },
    }
}

/// Returns the read that an old request stands for, or `None` for any other request.
pub(crate) fn from_level_18(request: PeerRequest) -> Option<(ReplicaRead, Translation)> {
    let linearizable = Consistency::Linearizable;
    let unchanged: Translation = Ok;

    Some(match request {
        PeerRequest::Read { partition, key, consistency } => {
            (ReplicaRead::of_key(partition, key, consistency, Part::Value), unchanged)
        }
        PeerRequest::ReadExcerpt { partition, key, wanted } => {
            (ReplicaRead::of_key(partition, key, linearizable, Part::Excerpt(wanted)), unchanged)
        }
        PeerRequest::ReadPart { partition, key, read } => {
            (ReplicaRead::of_key(partition, key, linearizable, Part::Reply(read)), unchanged)
        }
        PeerRequest::ReadSnapshot { partition, request } => {
            let translation: Translation = |it| it.into_snapshot().map(PeerResponse::Snapshot);
            (ReplicaRead::of_snapshots([(partition, request)]), translation)
        }
        PeerRequest::ReadKeys { partition, keys, with_values } => {
            let key = |key| KeyRequest { key, with_value: with_values };
            let request = SnapshotRequest {
                keys: keys.into_iter().map(key).collect(),
                bytes_max: u32::try_from(REPLY_BYTES_MAX).unwrap_or(u32::MAX),
                omits_hashes: true,
                ..SnapshotRequest::default()
            };
            let translation: Translation =
                if with_values { replies::<true> } else { replies::<false> };
            (ReplicaRead::of_snapshots([(partition, request)]), translation)
        }
        _ => return None,
    })
}

/// Returns the replies of `MGET`, or of `EXISTS` without values.
fn replies<const WITH_VALUES: bool>(response: PeerResponse) -> Result<PeerResponse, Rejection> {
    let keys = match response.into_snapshot()? {
        SnapshotResponse::Read(read) => read.keys,
        SnapshotResponse::TooLarge | SnapshotResponse::TooLargeWith { .. } => {
            return Ok(PeerResponse::Replies(None));
        }
        // The sender's router tries again.
        SnapshotResponse::Contended | SnapshotResponse::Unchanged => {
            return Err(Rejection::Locked { is_overdue: false });
        }
    };

    let reply = |key: KeyRead| match key.record.map(Record::decode) {
        _ if !WITH_VALUES => Ok(Reply::flag(key.is_live)),
        Some(Ok(record)) => Ok(Reply::Bulk(record.value)),
        Some(Err(error)) => Err(Rejection::Storage { reason: error.to_string() }),
        None => Ok(Reply::Null),
    };
    let replies = keys.into_iter().map(reply).collect::<Result<_, _>>()?;
    Ok(PeerResponse::Replies(Some(replies)))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvcore::codec;
    use kvredis::operation::{Lookup, PartialRead};
    use placement::PartitionId;

    use super::*;
    use crate::rpc::excerpt::Wanted;

    const PARTITION: PartitionId = PartitionId::new(3);

    #[test]
    fn a_read_of_one_key_is_the_same_after_a_trip_through_level_18() {
        let cases = [
            (Consistency::Stale, Part::Value),
            (Consistency::Linearizable, Part::Value),
            (Consistency::Linearizable, Part::Excerpt(Wanted::METADATA)),
            (Consistency::Linearizable, Part::Reply(PartialRead::Lookup(Lookup::Exists))),
        ];

        for (consistency, part) in cases {
            let read = ReplicaRead::of_key(PARTITION, Bytes::from("key"), consistency, part);
            let request = to_level_18(read.clone());

            assert!(codec::encode(&request)[0] <= 18, "{request:?}");
            assert_eq!(from_level_18(request).unwrap().0, read);
        }
    }

    #[test]
    fn a_read_of_snapshots_keeps_its_bytes_at_level_18() {
        let keys = [KeyRequest { key: Bytes::from("key"), with_value: true }].into();
        let request = SnapshotRequest { keys, ..SnapshotRequest::default() };
        let newer = SnapshotRequest { omits_hashes: true, ..request.clone() };

        let sent = to_level_18(ReplicaRead::of_snapshots([(PARTITION, newer)]));

        let PeerRequest::ReadSnapshots(sent) = sent else { panic!("{sent:?}") };
        assert_eq!(codec::encode(&sent), codec::encode(&vec![(PARTITION, request)]));
    }
}
