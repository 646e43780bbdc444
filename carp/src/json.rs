//! Reads and writes the shard map as JSON, and reports what is wrong with an invalid one.
//!
//! ```json
//! {"carp":2,"name":"kv","epoch":12,"scheme":"xxh64-log-quota-1","seed":0,"slot_bits":14,
//!  "ttl_s":60,
//!  "members":[{"id":"cluster-1","weight":1,"state":"active","urls":["http://10.0.0.1:7001"],
//!              "slots":5462}],
//!  "slot_owners":"(base64: for each slot the index of its owner in members, u16, little-endian)",
//!  "slot_epochs":{"min":1,"bits":2,"above_min":"(base64: for each slot its epoch minus `min`)"}}
//! ```
//!
//! A member is a cluster, and a slot is a hash bucket of keys. There are 2^`slot_bits` slots.
//! `epoch` is the version of the whole map. The epoch of a slot is a different number: how many
//! owners the slot has had. As long as no slot has changed owner, `slot_epochs` is left out.
//! `above_min` stores each slot's epoch minus `min` as a number that is `bits` bits wide. These
//! numbers are packed without gaps, the least significant bit first. For example, 4 bits are enough
//! if no slot epoch is more than 15 above the smallest. For 16,384 slots that is 8 KiB, or 11 KB as
//! base64.
//!
//! While slots are planned to move, `slot_targets` has the target (the planned owner) of each slot,
//! in the same form as `slot_owners`, and `slots_planned` says how many slots the plan moves in
//! total. `pace` (how fast slots move) is left out if it is the default ([`Pace`]), and
//! `pinned_slots` if no slot is [pinned](ShardMap::pin). Servers add `term`, and a `cluster_id` for each
//! member, by which they tell a member from a copy of it. Clients do not need these.
//!
//! Unknown fields are ignored, so that newer servers can add fields. A text with another format
//! version (`carp`) or `scheme` is refused, because it places keys by other rules. The input is
//! untrusted: no input can cause a panic, or use time or memory out of proportion to its length.
//! The slot owners are normally read from the JSON, which is fast. They are computed, which takes
//! longer, only for a hand-written map that does not list them.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use crate::legacy::with_current_fields;
use crate::shard_map::{
    ClusterName, Epoch, MEMBERS_MAX, Member, MemberError, MemberState, NAME_BYTES_MAX, Pace,
    ShardMap, excerpt,
};
use crate::slots::{SCHEME, Slot, SlotBits};

/// The version of the JSON format, stored in the field `carp`.
pub const VERSION: u32 = 2;

/// The maximum length of the JSON input, in bytes. The largest possible shard map is shorter.
pub const JSON_BYTES_MAX: usize = 4 << 20;

/// What is wrong with a shard map, or with a text that should be one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShardMapError {
    /// Longer than [`JSON_BYTES_MAX`].
    TooLong {
        /// Its length in bytes.
        length: usize,
    },
    /// The text is not JSON, or a field is missing or has the wrong type. The message says which
    /// and where.
    InvalidJson(String),
    /// The format version is not [`VERSION`].
    UnsupportedVersion(u32),
    /// Keys are placed by an unknown scheme.
    UnknownScheme(String),
    /// The name of the map is empty, too long or has invalid characters.
    InvalidName(String),
    /// The name of a member is empty, too long or has invalid characters.
    InvalidMemberName(String),
    /// `slot_bits` is not from 1 to 16.
    InvalidSlotBits(u8),
    /// The epoch is 0; epochs start at 1.
    EpochZero,
    /// There are no members.
    NoMembers,
    /// There are more than [`MEMBERS_MAX`] members.
    TooManyMembers {
        /// The number of members.
        found: usize,
    },
    /// A member is invalid.
    InvalidMember(MemberError),
    /// Two members have this name.
    DuplicateMember(ClusterName),
    /// Every member is draining (giving up its slots).
    NoActiveMember,
    /// This field is missing.
    MissingField(&'static str),
    /// A field is not base64.
    InvalidBase64(&'static str),
    /// `slot_owners` or `slot_targets` does not have two bytes for each slot.
    WrongTableLength {
        /// The number of bytes it should have.
        expected: usize,
        /// The number of bytes it has.
        found: usize,
    },
    /// The owner or the target of a slot is not in the list of members.
    UnknownOwner {
        /// The slot.
        slot: Slot,
        /// The index of its owner.
        member_index: u16,
    },
    /// A member does not own as many slots as its `slots` field says.
    WrongSlotCount {
        /// The member.
        id: ClusterName,
        /// The number in its `slots` field.
        listed: usize,
        /// The number of slots it owns.
        owned: usize,
    },
    /// `slot_epochs` has too few or too many bytes, or more than 32 bits for each slot.
    MalformedSlotEpochs,
    /// The epoch of a slot is larger than 32 bits allow.
    SlotEpochTooLarge(Slot),
    /// The epoch of a slot is 0; epochs start at 1.
    SlotEpochZero(Slot),
    /// The new map is older than the current map.
    OlderEpoch {
        /// The epoch of the current map.
        ours: Epoch,
        /// The epoch of the new map.
        theirs: Epoch,
    },
    /// The new map differs from the current map but has the same epoch.
    ConflictingEpoch(Epoch),
    /// The new map has a larger epoch than the current map, but contradicts it about this slot:
    /// either the slot's epoch is smaller, or the slot has a new owner at the same slot epoch.
    InconsistentSlotEpoch(Slot),
    /// The new map leaves out this member, which still owns slots or is the target of some.
    OwnerMissing(ClusterName),
    /// The new map has a different name, hash seed or number of slots than the current map.
    DifferentMap {
        /// The name of the current map.
        ours: String,
        /// The name of the new map.
        theirs: String,
    },
}

impl fmt::Display for ShardMapError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ShardMapError::TooLong { length } => {
                write!(f, "the shard map has {length} bytes; the limit is {JSON_BYTES_MAX}")
            }
            ShardMapError::InvalidJson(error) => write!(f, "not a shard map in JSON: {error}"),
            ShardMapError::UnsupportedVersion(version) => {
                write!(f, "format {version} is not supported; this program reads format {VERSION}")
            }
            ShardMapError::UnknownScheme(scheme) => {
                write!(f, "unknown scheme \"{scheme}\"; this program supports \"{SCHEME}\"")
            }
            ShardMapError::InvalidName(name) | ShardMapError::InvalidMemberName(name) => write!(
                f,
                "\"{name}\" is not a valid name; use 1 to {NAME_BYTES_MAX} of the characters a-z A-Z \
                 0-9 . - _ :"
            ),
            ShardMapError::InvalidSlotBits(bits) => {
                write!(f, "slot_bits is {bits}, but must be 1 to 16")
            }
            ShardMapError::EpochZero => write!(f, "the epoch is 0, but epochs start at 1"),
            ShardMapError::NoMembers => {
                write!(f, "the shard map has no members; list at least one")
            }
            ShardMapError::TooManyMembers { found } => {
                write!(f, "the shard map has {found} members; the limit is {MEMBERS_MAX}")
            }
            ShardMapError::InvalidMember(error) => error.fmt(f),
            ShardMapError::DuplicateMember(id) => write!(f, "two members have the name {id}"),
            ShardMapError::NoActiveMember => {
                write!(f, "every member is draining; at least one must be active")
            }
            ShardMapError::MissingField(field) => write!(f, "\"{field}\" is missing"),
            ShardMapError::InvalidBase64(field) => write!(f, "\"{field}\" is not base64"),
            ShardMapError::WrongTableLength { expected, found } => {
                write!(
                    f,
                    "a table of slots has {found} bytes, but must have {expected}: 2 for each slot"
                )
            }
            ShardMapError::UnknownOwner { slot, member_index } => {
                write!(
                    f,
                    "the shard map gives slot {slot} to members[{member_index}], which does not exist"
                )
            }
            ShardMapError::WrongSlotCount { id, listed, owned } => {
                write!(f, "{id} is listed with {listed} slots, but owns {owned}")
            }
            ShardMapError::MalformedSlotEpochs => {
                write!(f, "\"slot_epochs\" must have `bits` bits for each slot, at most 32")
            }
            ShardMapError::SlotEpochTooLarge(slot) => {
                write!(f, "the epoch of slot {slot} is above the maximum, {}", u32::MAX)
            }
            ShardMapError::SlotEpochZero(slot) => {
                write!(f, "the epoch of slot {slot} is 0, but epochs start at 1")
            }
            ShardMapError::OlderEpoch { ours, theirs } => write!(
                f,
                "a shard map of epoch {theirs} cannot replace one of epoch {ours}; use a \
                 larger epoch"
            ),
            ShardMapError::ConflictingEpoch(epoch) => write!(
                f,
                "the current shard map also has epoch {epoch}, but different content; use \
                 a larger epoch"
            ),
            ShardMapError::InconsistentSlotEpoch(slot) => write!(
                f,
                "the epoch of slot {slot} is inconsistent with the current shard map; \
                 make the new map with kv carp plan --out FILE"
            ),
            ShardMapError::OwnerMissing(id) => write!(
                f,
                "cluster {id} still owns slots, so the new map has to list it; drain it first with \
                 kv carp drain {id}"
            ),
            ShardMapError::DifferentMap { ours, theirs } => write!(
                f,
                "the shard map \"{theirs}\" cannot replace \"{ours}\": name, seed and number of slots \
                 must stay the same"
            ),
        }
    }
}

impl std::error::Error for ShardMapError {}

/// The format version and scheme. They are parsed first, because the remaining fields may differ
/// between versions.
#[derive(Deserialize)]
struct FormatHeader {
    carp: u32,
    scheme: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
struct MapJson {
    /// The format version.
    carp: u32,
    /// The name of the shard map, which never changes.
    name: String,
    epoch: Option<Epoch>,
    /// The epoch that the last `kv carp attach` has chosen. It is ignored in a file.
    #[serde(skip_serializing_if = "Option::is_none")]
    term: Option<Epoch>,
    /// The rules that place keys. Only `xxh64-log-quota-1` is accepted.
    scheme: Option<String>,
    /// The seed of the hash function; 0 by default. It cannot change later.
    seed: Option<u64>,
    /// There are 2^`slot_bits` slots. From 1 to 16; 14 by default. It cannot change later.
    slot_bits: Option<u8>,
    /// How many seconds a client may cache the map.
    ttl_s: Option<u32>,
    /// The clusters that share the keys; at least one must be active.
    members: Vec<MemberJson>,
    /// In base64: for each slot, the index of its owner in `members`, as 16 bits, little-endian. It is
    /// computed if a hand-written map leaves it out.
    #[serde(skip_serializing_if = "Option::is_none")]
    slot_owners: Option<String>,
    /// How many owners each slot has had; absent until a slot changes its owner.
    #[serde(skip_serializing_if = "Option::is_none")]
    slot_epochs: Option<PackedSlotEpochs>,
    /// The planned owners, in the form of `slot_owners`; absent if no moves are planned.
    #[serde(skip_serializing_if = "Option::is_none")]
    slot_targets: Option<String>,
    /// How many slots the current plan moves in total, including those that have moved.
    #[serde(skip_serializing_if = "Option::is_none")]
    slots_planned: Option<u32>,
    /// How fast slots move; absent if it is the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pace: Option<Pace>,
    /// The slots that plans leave with their targets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pinned_slots: Option<Vec<Slot>>,
}

#[cfg(feature = "schema")]
impl schemars::JsonSchema for ShardMap {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "ShardMap".into()
    }

    fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
        MapJson::json_schema(generator)
    }
}

/// The epoch of each slot minus `min`, packed into `bits` bits.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
struct PackedSlotEpochs {
    /// The lowest epoch of any slot.
    min: u32,
    /// The width of each number in `above_min`; at most 32.
    bits: u32,
    /// In base64: one number per slot, without gaps, the least significant bit first.
    above_min: String,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ShardMapMember"))]
struct MemberJson {
    /// The name of the cluster, which decides the slots that it gets.
    id: String,
    /// Its share of the slots, relative to the weights of the other clusters; 1 by default.
    #[serde(default = "default_weight")]
    weight: u32,
    /// Whether it takes slots or gives them up; `active` by default.
    #[serde(default)]
    state: MemberState,
    /// Where clients and other clusters reach it.
    #[serde(default)]
    urls: Vec<String>,
    /// The number of slots that the member owns.
    slots: Option<usize>,
    /// The id of the Raft cluster that is this member, as 16 hex digits. It is ignored in a file.
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_id: Option<String>,
}

impl ShardMap {
    /// The map as JSON, on one line. Equal maps give equal texts.
    pub fn to_json(&self) -> String {
        let members =
            self.members.iter().zip(self.slot_counts()).map(|(member, slots)| MemberJson {
                id: member.id.as_str().to_owned(),
                weight: member.weight,
                state: member.state,
                urls: member.urls.clone(),
                slots: Some(slots),
                cluster_id: self.cluster_ids.get(&member.id).map(|it| format!("{it:016x}")),
            });
        let any_slot_has_moved = self.slot_epochs.iter().any(|epoch| *epoch != 1);
        let json = MapJson {
            carp: VERSION,
            name: self.name.clone(),
            epoch: Some(self.epoch),
            term: (self.term != Epoch(0)).then_some(self.term),
            scheme: Some(SCHEME.to_owned()),
            seed: Some(self.seed),
            slot_bits: Some(self.slot_bits.bits()),
            ttl_s: Some(self.ttl_s),
            members: members.collect(),
            slot_owners: Some(encode_indexes(&self.slot_owners)),
            slot_epochs: any_slot_has_moved.then(|| PackedSlotEpochs::pack(&self.slot_epochs)),
            slot_targets: (self.slot_targets != self.slot_owners)
                .then(|| encode_indexes(&self.slot_targets)),
            slots_planned: (self.planned_slot_count != 0).then_some(self.planned_slot_count),
            pace: (self.pace != Pace::default()).then_some(self.pace),
            pinned_slots: Some(self.pinned_slots()).filter(|it| !it.is_empty()),
        };
        serde_json::to_string(&json).expect("strings and numbers always serialize")
    }

    /// Parses the output of [`ShardMap::to_json`], from any release that uses the same format
    /// version and scheme.
    pub fn from_json(json: &[u8]) -> Result<ShardMap, ShardMapError> {
        let parsed = parse_map_json(json)?;
        parsed.scheme.ok_or(ShardMapError::MissingField("scheme"))?;
        let epoch = parsed.epoch.ok_or(ShardMapError::MissingField("epoch"))?;
        let bits = parsed.slot_bits.ok_or(ShardMapError::MissingField("slot_bits"))?;
        let slot_bits = SlotBits::new(bits).ok_or(ShardMapError::InvalidSlotBits(bits))?;
        let slot_owners = parsed.slot_owners.ok_or(ShardMapError::MissingField("slot_owners"))?;
        let slot_owners = decode_indexes("slot_owners", &slot_owners, slot_bits)?;
        let slot_targets = match parsed.slot_targets {
            Some(targets) => decode_indexes("slot_targets", &targets, slot_bits)?,
            None => slot_owners.clone(),
        };
        let slot_epochs = match parsed.slot_epochs {
            Some(epochs) => epochs.unpack(slot_bits)?,
            None => vec![1; slot_bits.slot_count()],
        };
        let listed_slot_counts: Vec<Option<usize>> =
            parsed.members.iter().map(|member| member.slots).collect();
        let with_id = |it: &MemberJson| {
            let id = u64::from_str_radix(it.cluster_id.as_ref()?, 16).ok()?;
            Some((ClusterName::new(&it.id)?, id))
        };
        let mut map = ShardMap {
            term: parsed.term.unwrap_or_default(),
            cluster_ids: parsed.members.iter().filter_map(with_id).collect(),
            name: parsed.name,
            epoch,
            slot_bits,
            seed: parsed.seed.ok_or(ShardMapError::MissingField("seed"))?,
            ttl_s: parsed.ttl_s.unwrap_or(ShardMap::DEFAULT_TTL_S),
            members: parse_members(parsed.members)?,
            slot_owners,
            slot_epochs,
            slot_targets,
            planned_slot_count: parsed.slots_planned.unwrap_or(0),
            pace: parsed.pace.unwrap_or_default(),
            pins: Default::default(),
        };
        map.validate()?;
        map.set_pinned_slots(&parsed.pinned_slots.unwrap_or_default());
        for ((member, listed), owned) in
            map.members.iter().zip(listed_slot_counts).zip(map.slot_counts())
        {
            if let Some(listed) = listed.filter(|listed| *listed != owned) {
                return Err(ShardMapError::WrongSlotCount { id: member.id.clone(), listed, owned });
            }
        }
        Ok(map)
    }

    /// Creates a shard map from hand-written JSON: `carp`, `name` and `members` are enough, and a
    /// member needs only its `id`. Computes the slot owners, which takes one hash for each pair of
    /// slot and member (see [`crate::slots`]). The default epoch is 1. A text that lists slot
    /// owners describes an existing map, and is read like [`ShardMap::from_json`], but without its term
    /// and its cluster ids. Maps with the field names of the release ac9c422 are accepted too.
    ///
    /// ```
    /// let text = br#"{"carp":2,"name":"kv","members":[{"id":"one"},{"id":"two","weight":3}]}"#;
    /// let map = carp::ShardMap::create_from_json(text)?;
    /// assert_eq!(map.slot_counts(), [4096, 12288]);
    /// # Ok::<(), carp::ShardMapError>(())
    /// ```
    pub fn create_from_json(bytes: &[u8]) -> Result<ShardMap, ShardMapError> {
        let bytes = &*with_current_fields(bytes);
        let parsed = parse_map_json(bytes)?;
        if parsed.slot_owners.is_some() {
            return ShardMap::from_json(bytes).map(ShardMap::without_ids);
        }
        let bits = parsed.slot_bits.unwrap_or(SlotBits::DEFAULT.bits());
        let slot_bits = SlotBits::new(bits).ok_or(ShardMapError::InvalidSlotBits(bits))?;
        let members = parse_members(parsed.members)?;
        let mut map =
            ShardMap::with_members(&parsed.name, slot_bits, parsed.seed.unwrap_or(0), members)?;
        map.epoch = parsed.epoch.unwrap_or(map.epoch);
        map.ttl_s = parsed.ttl_s.unwrap_or(ShardMap::DEFAULT_TTL_S);
        map.pace = parsed.pace.unwrap_or_default();
        map.validate()?;
        Ok(map)
    }

    /// Reads a map that should replace this one. The caller still has to pass the result to
    /// [`ShardMap::replace`], which checks that the replacement is allowed.
    ///
    /// The text sets only the targets of the slots, never their owners, because a slot's data has
    /// to move before its owner can change. If the text is a complete map (it has `slot_owners`),
    /// its targets are used. If the text lists only members, the targets are chosen so that the
    /// fewest slots move.
    ///
    /// A missing `ttl_s`, `seed`, `slot_bits`, `pace` or `pinned_slots` keeps its current value. A missing
    /// epoch counts as 1, so a text without an epoch is refused if this map's epoch is above 1.
    pub fn update_from_json(&self, bytes: &[u8]) -> Result<ShardMap, ShardMapError> {
        let bytes = &*with_current_fields(bytes);
        let parsed = parse_map_json(bytes)?;
        let complete_map = parsed.slot_owners.is_some().then(|| ShardMap::from_json(bytes));
        let targets = complete_map.transpose()?.map(|map| map.slot_targets);
        let has_same_identity = parsed.name == self.name
            && parsed.slot_bits.is_none_or(|bits| bits == self.slot_bits.bits())
            && parsed.seed.is_none_or(|seed| seed == self.seed);
        if !has_same_identity {
            return Err(ShardMapError::DifferentMap {
                ours: self.name.clone(),
                theirs: excerpt(&parsed.name),
            });
        }
        let epoch = parsed.epoch.unwrap_or(Epoch(1));
        let mut updated = self.clone();
        updated.ttl_s = parsed.ttl_s.unwrap_or(self.ttl_s);
        updated.pace = parsed.pace.unwrap_or(self.pace);
        let members = parse_members(parsed.members)?;
        // Sending the current map again must change nothing, so the targets are kept in that case.
        // Choosing them again could give other targets. `replace` would then refuse the result as a
        // different map with the same epoch.
        let has_same_targets = targets.as_ref().is_none_or(|it| *it == self.slot_targets);
        if epoch < self.epoch {
            // A first map gets a term at once, and may be sent again after that.
            let is_unchanged = members == self.members && has_same_targets && updated == *self;
            return match is_unchanged && self.epoch == self.term {
                true => Ok(updated),
                false => Err(ShardMapError::OlderEpoch { ours: self.epoch, theirs: epoch }),
            };
        }
        if epoch != self.epoch || members != self.members || !has_same_targets {
            updated.set_members_and_targets(members, targets)?;
        }
        updated.epoch = epoch;
        updated.validate()?;
        parsed.pinned_slots.inspect(|slots| updated.set_pinned_slots(slots));
        Ok(updated)
    }
}

impl PackedSlotEpochs {
    fn pack(epochs: &[u32]) -> PackedSlotEpochs {
        let min = epochs.iter().min().copied().unwrap_or(1);
        let max = epochs.iter().max().copied().unwrap_or(1);
        let bits = u32::BITS - (max - min).leading_zeros();
        let mut above_min = vec![0u8; (epochs.len() * bits as usize).div_ceil(8)];
        for (slot, epoch) in epochs.iter().enumerate() {
            for bit in (0..bits).filter(|bit| (epoch - min) >> bit & 1 == 1) {
                let bit_index = slot * bits as usize + bit as usize;
                above_min[bit_index / 8] |= 1 << (bit_index % 8);
            }
        }
        PackedSlotEpochs { min, bits, above_min: base64_of(above_min.into_iter()) }
    }

    fn unpack(self, slot_bits: SlotBits) -> Result<Vec<u32>, ShardMapError> {
        let packed = STANDARD.decode(&self.above_min);
        let packed = packed.map_err(|_| ShardMapError::InvalidBase64("slot_epochs"))?;
        let bits = self.bits as usize;
        if u32::BITS < self.bits || packed.len() != (slot_bits.slot_count() * bits).div_ceil(8) {
            return Err(ShardMapError::MalformedSlotEpochs);
        }
        let offset_from_min = |slot: Slot| {
            (0..bits).fold(0u32, |sum, bit| {
                let bit_index = usize::from(slot.0) * bits + bit;
                sum | u32::from(packed[bit_index / 8] >> (bit_index % 8) & 1) << bit
            })
        };
        let epoch_of = |slot| {
            self.min
                .checked_add(offset_from_min(slot))
                .ok_or(ShardMapError::SlotEpochTooLarge(slot))
        };
        slot_bits.all_slots().map(epoch_of).collect()
    }
}

fn parse_map_json(bytes: &[u8]) -> Result<MapJson, ShardMapError> {
    if JSON_BYTES_MAX < bytes.len() {
        return Err(ShardMapError::TooLong { length: bytes.len() });
    }
    // Truncate serde's error message: it can quote the input, which may be very long.
    let json_error = |error: serde_json::Error| {
        ShardMapError::InvalidJson(
            error.to_string().chars().filter(|c| !c.is_control()).take(200).collect(),
        )
    };
    let header: FormatHeader = serde_json::from_slice(bytes).map_err(json_error)?;
    if header.carp != VERSION {
        return Err(ShardMapError::UnsupportedVersion(header.carp));
    }
    if let Some(unknown_scheme) = header.scheme.filter(|scheme| scheme != SCHEME) {
        return Err(ShardMapError::UnknownScheme(excerpt(&unknown_scheme)));
    }
    serde_json::from_slice(bytes).map_err(json_error)
}

fn parse_members(members: Vec<MemberJson>) -> Result<Vec<Member>, ShardMapError> {
    let parse_member = |json: MemberJson| {
        let MemberJson { id, weight, state, urls, .. } = json;
        Ok(Member { id: parse_cluster_name(id)?, weight, urls, state })
    };
    members.into_iter().map(parse_member).collect()
}

fn parse_cluster_name(name: String) -> Result<ClusterName, ShardMapError> {
    let excerpt = excerpt(&name);
    ClusterName::new(name).ok_or(ShardMapError::InvalidMemberName(excerpt))
}

fn default_weight() -> u32 {
    1
}

fn encode_indexes(indexes: &[u16]) -> String {
    base64_of(indexes.iter().flat_map(|index| index.to_le_bytes()))
}

fn decode_indexes(
    field: &'static str,
    text: &str,
    slot_bits: SlotBits,
) -> Result<Vec<u16>, ShardMapError> {
    let bytes = STANDARD.decode(text).map_err(|_| ShardMapError::InvalidBase64(field))?;
    let (expected, found) = (2 * slot_bits.slot_count(), bytes.len());
    if found != expected {
        return Err(ShardMapError::WrongTableLength { expected, found });
    }
    Ok(bytes.as_chunks().0.iter().copied().map(u16::from_le_bytes).collect())
}

fn base64_of(bytes: impl Iterator<Item = u8>) -> String {
    STANDARD.encode(bytes.collect::<Vec<u8>>())
}
