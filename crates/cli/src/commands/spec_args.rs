//! The subcommands of `hafleet spec`.

use std::path::PathBuf;

use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand};
use hafleet_model::Revision;
use hafleet_model::spec::EXAMPLES;

use crate::commands::members_args::ConflictsArgs;
use crate::commands::rollback::RollbackArgs;

use super::args::{ImportArgs, RenderArgs};

#[derive(Debug, Subcommand)]
pub(crate) enum SpecCommand {
    /// Print the spec in its original form
    Get {
        /// Revision, such as 3.17 [default: the latest]
        revision: Option<Revision>,
        /// Write spec.yaml, the spec's files and its parts to this directory, ready for `apply`. Removes stale part files
        #[arg(long, value_name = "DIR")]
        into: Option<PathBuf>,
    },
    /// List revisions and rollouts, newest first
    #[command(alias = "list")]
    History {
        /// Maximum number of entries
        #[arg(long, default_value_t = 20)]
        limit: u32,
    },
    /// Compare two revisions
    Diff {
        /// Older revision
        from: Revision,
        /// Newer revision [default: the latest]
        to: Option<Revision>,
    },
    /// List revisions lost in write conflicts, or dismiss a conflict
    Conflicts(ConflictsArgs),
    /// Show how long each step of applying a revision took on each node
    Explain {
        /// Revision, such as 3.17 [default: the latest]
        revision: Option<Revision>,
    },
    /// Alias for `rollback`
    #[command(hide = true)]
    Rollback(RollbackArgs),
    /// Print the JSON Schema for specs
    Schema {
        /// Print the schema for parts instead
        #[arg(long)]
        part: bool,
    },
    /// Print one or all of the example specs
    Examples {
        /// Example name, such as shop [default: all]
        #[arg(value_parser = PossibleValuesParser::new(EXAMPLES.map(|example| example.name)))]
        name: Option<String>,
    },
    /// Validate a spec without applying it: locally, or on the fleet with --endpoint
    #[command(name = "validate", alias = "check")]
    Check {
        /// A spec or part (YAML or JSON), a spec directory, a haproxy.cfg (one or more files, or a directory), or - for standard input
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Print the haproxy.cfg generated from a spec
    Render(RenderArgs),
    /// Print a spec with its presets and shorthands expanded, in a form that 0.5.0 accepts
    Expand(ExpandArgs),
    /// Convert a haproxy.cfg to a spec. Lines with no equivalent spec field are kept as raw text
    Import(ImportArgs),
}

/// Options of `spec expand`.
#[derive(Debug, Args)]
pub(crate) struct ExpandArgs {
    /// A spec (YAML or JSON), a spec directory with its parts, or - for standard input [default: the fleet's spec]
    pub file: Option<PathBuf>,
    /// Rewrite the spec and its parts instead of printing them. Changed files lose their comments
    #[arg(long, requires = "file")]
    pub in_place: bool,
}
