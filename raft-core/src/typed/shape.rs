//! What the bytes of a type mean to bincode, and whether another type gives them the same meaning.
//!
//! bincode stores no names: a variant or a field is known by its place. So a name that is found at
//! another place is a conflict, and so is another type at the same place. A new name at an old place
//! is a renaming.

use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::state_machine::Malformed;

/// The types whose values a program stores with bincode. A directory keeps a list of each, because
/// it has to remember the variants of a newer program while an older one runs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StoredTypes {
    pub(super) commands: Vec<Shape>,
    pub(super) states: Vec<Shape>,
}

/// A type and all types in it, the outermost first.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Shape(pub Vec<Type>);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Type {
    pub kind: Kind,
    /// Of a primitive, a struct or an enum; otherwise empty.
    pub name: String,
    pub parts: Vec<Part>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Kind {
    /// The type could not be traced, and conflicts with nothing.
    Unknown,
    Primitive,
    Option,
    /// A string is a sequence of `u8`, and a map is a sequence of pairs.
    Sequence,
    /// A struct, a tuple, or the contents of a variant.
    Fields,
    Enum,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Part {
    /// The name and the aliases of a field or a variant.
    pub names: Vec<String>,
    /// An index into the [`Shape`].
    pub content: usize,
}

/// A change that gives stored bytes another meaning, in words.
enum Conflict {
    MovedVariant(String),
    Other(String),
}

/// The most shapes of one type that a directory remembers.
const SHAPES_MAX: usize = 8;

impl StoredTypes {
    /// Checks the types of this program against the `stored` ones, and returns what to store.
    pub(crate) fn succeed(&self, stored: &StoredTypes) -> Result<StoredTypes, Malformed> {
        let succeed = |own: &[Shape], stored: &[Shape], what: &str, (methods, section)| {
            let mut kept = own.to_vec();
            for (new, old) in own.iter().flat_map(|new| stored.iter().map(move |old| (new, old))) {
                let is_covered = new.covers(old).map_err(|conflict| {
                    let (change, advice) = match conflict {
                        Conflict::MovedVariant(change) => {
                            (change, "; new variants belong at the end of their enum".to_owned())
                        }
                        Conflict::Other(change) => (
                            change,
                            format!(
                                ", or write your own {methods} that still read the old form, as \
                                 \"{section}\" in docs/embedding.md shows"
                            ),
                        ),
                    };
                    Malformed(format!(
                        "{change}, so stored {what} would change their meaning. Undo that \
                         change{advice}"
                    ))
                })?;
                kept.extend((!is_covered && kept.len() < SHAPES_MAX).then(|| old.clone()));
            }
            Ok(kept)
        };
        Ok(StoredTypes {
            commands: succeed(
                &self.commands,
                &stored.commands,
                "commands",
                ("`encode_command` and `decode_command`", "Change your types"),
            )?,
            states: succeed(
                &self.states,
                &stored.states,
                "snapshots",
                ("`save` and `load`", "Add a field to the state"),
            )?,
        })
    }

    /// A backup holds no commands.
    pub(crate) fn of_states(self) -> StoredTypes {
        StoredTypes { commands: Vec::new(), ..self }
    }

    /// Only snapshots hold a state, so until there is one, its type is free to change.
    pub(crate) fn in_use(self, has_snapshot: bool) -> StoredTypes {
        StoredTypes { states: if has_snapshot { self.states } else { Vec::new() }, ..self }
    }
}

impl Shape {
    /// Whether this shape has all variants of `old`.
    fn covers(&self, old: &Shape) -> Result<bool, Conflict> {
        let (mut seen, mut has_all_variants) = (BTreeSet::new(), true);
        let mut pairs = VecDeque::from([(0, 0, String::from("the type"), None)]);
        while let Some((old_index, new_index, place, cause)) = pairs.pop_front() {
            let (Some(before), Some(now)) = (old.known_type(old_index), self.known_type(new_index))
            else {
                continue;
            };
            if !seen.insert((old_index, new_index)) {
                continue;
            }
            // A field that was added or removed shifts others, so it explains what differs in here.
            let mut layers = old.layers(old_index).zip(self.layers(new_index));
            let cause = cause.or_else(|| layers.find_map(|(old, new)| old.changed_field(new)));
            if let Some(conflict) = before.conflict(now, &place) {
                return Err(cause.map_or(conflict, Conflict::Other));
            }
            has_all_variants &= before.parts.len() <= now.parts.len();
            for (old_part, new_part) in before.parts.iter().zip(&now.parts) {
                let place = match old_part.names.first() {
                    Some(name) => format!("a value in {}", before.describe_part(name)),
                    None => place.clone(),
                };
                pairs.push_back((old_part.content, new_part.content, place, cause.clone()));
            }
        }
        Ok(has_all_variants)
    }

    /// The type at `index`, without the structs of one field around it, which take no bytes.
    fn known_type(&self, index: usize) -> Option<&Type> {
        self.layers(index).find(|it| !it.is_wrapper()).filter(|it| it.kind != Kind::Unknown)
    }

    /// The type at `index`, and while that is a struct of one field, the type in it.
    fn layers(&self, index: usize) -> impl Iterator<Item = &Type> {
        let inner = |it: &&Type| self.0.get(it.parts.first().filter(|_| it.is_wrapper())?.content);
        std::iter::successors(self.0.get(index), inner).take(self.0.len())
    }
}

impl Type {
    fn is_wrapper(&self) -> bool {
        self.kind == Kind::Fields && self.parts.len() == 1
    }

    /// How `new` differs, apart from the types of its parts.
    fn conflict(&self, new: &Type, place: &str) -> Option<Conflict> {
        let (before, now) = (self.describe(), new.describe());
        match (self.kind == new.kind).then(|| self.check_places(new)) {
            Some(Err(moved)) if self.kind == Kind::Enum => Some(Conflict::MovedVariant(moved)),
            Some(Err(moved)) => Some(Conflict::Other(moved)),
            _ if before != now => {
                Some(Conflict::Other(format!("{place} was {before} and is {now}")))
            }
            _ => None,
        }
    }

    /// Names a field that only the longer of two structs has, if that has all of the other's.
    fn changed_field(&self, new: &Type) -> Option<String> {
        let (short, long, change) = match self.parts.len() < new.parts.len() {
            true => (self, new, "added to"),
            false => (new, self, "removed from"),
        };
        let has = |it: &Type, part: &Part| {
            it.parts.iter().flat_map(|own| &own.names).any(|name| part.names.contains(name))
        };
        let are_structs = (self.kind, new.kind) == (Kind::Fields, Kind::Fields);
        let is_extension = are_structs && short.parts.iter().all(|part| has(long, part));
        let field = long.parts.iter().find(|part| is_extension && !has(short, part))?;
        Some(format!("the field `{}` was {change} `{}`", field.names.first()?, long.name))
    }

    fn check_places(&self, new: &Type) -> Result<(), String> {
        for (old_place, part) in (1..).zip(&self.parts) {
            let place_of =
                |name| Some(new.parts.iter().position(|it| it.names.contains(name))? + 1);
            let places =
                Vec::from_iter(part.names.iter().filter_map(|it| Some((it, place_of(it)?))));
            if let Some((name, new_place)) = places.first()
                && places.iter().all(|(_, place)| *place != old_place)
            {
                let part = self.describe_part(name);
                return Err(format!(
                    "{part} has moved from place {old_place} to place {new_place}"
                ));
            }
        }
        Ok(())
    }

    /// Equal for two types if they can differ only in their parts.
    fn describe(&self) -> String {
        match self.kind {
            Kind::Unknown | Kind::Primitive => format!("`{}`", self.name),
            Kind::Option => "an option".to_owned(),
            Kind::Sequence => "a string or a collection".to_owned(),
            Kind::Fields => format!("{} fields", self.parts.len()),
            Kind::Enum => "an enum".to_owned(),
        }
    }

    fn describe_part(&self, name: &str) -> String {
        let noun = if self.kind == Kind::Enum { "variant" } else { "field" };
        format!("the {noun} `{name}` of `{}`", self.name)
    }
}
