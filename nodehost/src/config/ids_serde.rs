//! Serde adapters for configuration files: IDs as numbers, compression as a name.

use longboat_raft::{GroupId, HostId, ReplicaId};
use longboat_rsm::snapshot::Compression;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;

/// Defines a `#[serde(with)]` module for an ID type.
macro_rules! plain {
    ($module:ident, $id:ident) => {
        pub(crate) mod $module {
            use super::*;

            pub(crate) fn serialize<S: Serializer>(id: &$id, s: S) -> Result<S::Ok, S::Error> {
                s.serialize_u64(id.0)
            }

            pub(crate) fn deserialize<'de, D: Deserializer<'de>>(d: D) -> Result<$id, D::Error> {
                u64::deserialize(d).map($id)
            }
        }
    };
}

plain!(host, HostId);
plain!(group, GroupId);
plain!(replica, ReplicaId);

pub(crate) mod compression {
    use super::*;

    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    enum Name {
        None,
        Lz4,
        Zstd,
    }

    pub(crate) fn serialize<S: Serializer>(compression: &Compression, s: S) -> Result<S::Ok, S::Error> {
        let name = match compression {
            Compression::None => Name::None,
            Compression::Lz4 => Name::Lz4,
            Compression::Zstd => Name::Zstd,
        };
        name.serialize(s)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(d: D) -> Result<Compression, D::Error> {
        Ok(match Name::deserialize(d)? {
            Name::None => Compression::None,
            Name::Lz4 => Compression::Lz4,
            Name::Zstd => Compression::Zstd,
        })
    }
}

pub(crate) mod peers {
    use super::*;

    pub(crate) fn serialize<A: Serialize, S: Serializer>(peers: &BTreeMap<HostId, A>, s: S) -> Result<S::Ok, S::Error> {
        let plain: BTreeMap<u64, &A> = peers.iter().map(|(id, at)| (id.0, at)).collect();
        plain.serialize(s)
    }

    pub(crate) fn deserialize<'de, A: Deserialize<'de>, D: Deserializer<'de>>(
        d: D,
    ) -> Result<BTreeMap<HostId, A>, D::Error> {
        let plain = BTreeMap::<u64, A>::deserialize(d)?;
        Ok(plain.into_iter().map(|(id, at)| (HostId(id), at)).collect())
    }
}
