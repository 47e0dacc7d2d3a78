//! The static types of CEL expressions. Also defines the variables and fields that an expression can use.

use std::fmt;

use crate::statistics::RowKind;
use crate::{columns, info};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Type {
    Bool,
    Int,
    Uint,
    Double,
    String,
    Null,
    /// A type that is known only at run time.
    Dyn,
    /// The element type of an empty list. `Never` is compatible with every type.
    Never,
    List(Box<Type>),
    Map(Box<Type>, Box<Type>),
    /// A load balancer (a node of the fleet). The variable `lbs` is a list of these.
    Lb,
    /// The `show info` fields of an HAProxy process.
    Info,
    /// A row of HAProxy's statistics (`show stat`).
    Row(RowKind),
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bool => f.write_str("bool"),
            Self::Int => f.write_str("int"),
            Self::Uint => f.write_str("uint"),
            Self::Double => f.write_str("double"),
            Self::String => f.write_str("string"),
            Self::Null => f.write_str("null"),
            Self::Dyn | Self::Never => f.write_str("dyn"),
            Self::List(element) => write!(f, "list({element})"),
            Self::Map(key, value) => write!(f, "map({key}, {value})"),
            Self::Lb => f.write_str("lb"),
            Self::Info => f.write_str("info"),
            Self::Row(RowKind::Frontend) => f.write_str("frontend"),
            Self::Row(RowKind::Backend) => f.write_str("backend"),
            Self::Row(RowKind::Server) => f.write_str("server"),
            Self::Row(RowKind::Listener) => f.write_str("listener"),
        }
    }
}

impl Type {
    pub(super) fn list(element: Self) -> Self {
        Self::List(Box::new(element))
    }

    /// Returns the common type of `self` and `other`, or `None` if they are incompatible.
    pub(super) fn join(&self, other: &Self) -> Option<Self> {
        match (self, other) {
            (Self::Never, ty) | (ty, Self::Never) => Some(ty.clone()),
            (Self::Dyn, _) | (_, Self::Dyn) => Some(Self::Dyn),
            (Self::List(left), Self::List(right)) => Some(Self::list(left.join(right)?)),
            (Self::Map(key, value), Self::Map(other_key, other_value)) => Some(Self::Map(
                Box::new(key.join(other_key)?),
                Box::new(value.join(other_value)?),
            )),
            (left, right) if left == right => Some(left.clone()),
            _ => None,
        }
    }

    /// Returns whether a value of this type may be a number. Dynamic types qualify.
    pub(super) fn is_number(&self) -> bool {
        matches!(
            self,
            Self::Int | Self::Uint | Self::Double | Self::Dyn | Self::Never
        )
    }

    /// Returns whether a value of this type may be used as a map key.
    pub(super) fn is_key(&self) -> bool {
        self.is_dynamic() || matches!(self, Self::Bool | Self::Int | Self::Uint | Self::String)
    }

    pub(super) fn is_dynamic(&self) -> bool {
        matches!(self, Self::Dyn | Self::Never)
    }

    /// Returns whether this type is a *record*, which means that it has a fixed set of named fields.
    pub(super) fn is_record(&self) -> bool {
        matches!(self, Self::Lb | Self::Info | Self::Row(_))
    }

    /// Returns this type if it is a record. For a list or a map, returns the record types nested in it.
    pub(super) fn records(&self) -> Vec<Self> {
        match self {
            Self::List(element) => element.records(),
            Self::Map(key, value) => [key.records(), value.records()].concat(),
            record if record.is_record() => vec![record.clone()],
            _ => Vec::new(),
        }
    }

    /// Returns the type of the record field `name`. The field is either defined by hafleet or reported by HAProxy.
    pub(super) fn field(&self, name: &str) -> Option<Self> {
        let fields = self.fields();
        if let Some((_, ty)) = fields.iter().find(|(field_name, _)| *field_name == name) {
            return Some(ty.clone());
        }
        let column_type = |is_number| if is_number { Self::Int } else { Self::String };
        match self {
            Self::Row(_) => columns::find(name).map(|definition| column_type(definition.is_number)),
            Self::Info => info::is_number(name).map(column_type),
            _ => None,
        }
    }

    /// Returns the fields that hafleet defines for this record type. Omits the fields that HAProxy reports, which are
    /// the columns of `show stat` and the lines of `show info`.
    pub(super) fn fields(&self) -> Vec<(&'static str, Self)> {
        let rows_of = |kind| Self::list(Self::Row(kind));
        match self {
            Self::Lb => vec![
                ("id", Self::String),
                ("zone", Self::String),
                ("address", Self::String),
                ("agent_version", Self::String),
                ("held_revision", Self::String),
                ("applied_revision", Self::String),
                ("applied_endpoints", Self::String),
                ("apply_error", Self::String),
                ("leader", Self::Bool),
                ("drained", Self::Bool),
                ("old_processes", Self::Int),
                ("old_connections", Self::Int),
                ("connections", Self::Int),
                ("request_rate", Self::Int),
                ("errors", Self::Int),
                ("age", Self::Double),
                ("info", Self::Info),
                ("frontends", rows_of(RowKind::Frontend)),
                ("backends", rows_of(RowKind::Backend)),
                ("servers", rows_of(RowKind::Server)),
                ("listeners", rows_of(RowKind::Listener)),
            ],
            Self::Row(RowKind::Server) => vec![
                ("name", Self::String),
                ("backend", Self::String),
                ("state", Self::String),
                ("backup", Self::Bool),
            ],
            Self::Row(RowKind::Backend) => {
                vec![
                    ("name", Self::String),
                    ("servers", rows_of(RowKind::Server)),
                ]
            }
            Self::Row(RowKind::Frontend) => vec![("name", Self::String)],
            Self::Row(RowKind::Listener) => {
                vec![("name", Self::String), ("frontend", Self::String)]
            }
            _ => Vec::new(),
        }
    }

    /// Returns all field names, including those that HAProxy reports, for "did you mean" hints.
    pub(super) fn field_names(&self) -> Vec<&'static str> {
        let mut names: Vec<_> = self.fields().into_iter().map(|(name, _)| name).collect();
        match self {
            Self::Row(_) => names.extend(columns::COLUMNS.iter().map(|column| column.name)),
            Self::Info => names.extend(info::names()),
            _ => {}
        }
        names
    }
}

pub(super) const VARIABLES: [&str; 2] = ["lbs", "newest_revision"];

pub(super) fn variable(name: &str) -> Option<Type> {
    match name {
        "lbs" => Some(Type::list(Type::Lb)),
        "newest_revision" => Some(Type::String),
        _ => None,
    }
}
