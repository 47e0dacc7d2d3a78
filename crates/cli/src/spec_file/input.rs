//! The arguments with which `plan` and `apply` select their files.

use std::path::PathBuf;

use clap::Args;
use hafleet_model::spec::PartSelection;

use super::{SpecFile, part_file};
use crate::failure::Failure;
use crate::print;

/// The files that `plan` and `apply` read.
#[derive(Debug, Args)]
pub(crate) struct InputArgs {
    /// A spec (YAML or JSON), a spec directory, a team's parts or a haproxy.cfg (one or more files, or a directory), or - for standard input
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Replace all the fleet's parts with those in the spec directory
    #[arg(long)]
    pub with_parts: bool,
    /// Remove the team's parts that have no file. With TEAM, fail if the files belong to another team
    #[arg(long, value_name = "TEAM", num_args = 0..=1, require_equals = true, default_missing_value = "", conflicts_with = "with_parts")]
    pub prune: Option<String>,
}

impl SpecFile {
    /// Reads the input of `plan` or `apply`.
    pub(crate) fn read_input(input: &InputArgs) -> Result<Self, Failure> {
        let mut file = Self::read_with(&input.files, input.with_parts)?;
        let Some(selection) = &mut file.selection else {
            return match input.prune {
                Some(_) => Err(Failure::invalid(format_args!(
                    "{}: --prune needs a team's parts, not a spec; omit it, or use --with-parts to replace all parts",
                    file.name
                ))),
                None => Ok(file),
            };
        };
        let team = selection.team().to_owned();
        if let Some(expected) = &input.prune {
            if !expected.is_empty() && *expected != team {
                return Err(Failure::invalid(format_args!(
                    "--prune names team {expected}, but the parts belong to team {team}; correct the name"
                )));
            }
            *selection = PartSelection::Team(team.clone());
        }
        match (
            part_file::missed_by_pattern(&input.files, &file.parts, &team),
            &selection,
        ) {
            (Some(problem), PartSelection::Team(_)) => return Err(Failure::invalid(problem)),
            (Some(problem), PartSelection::Part(_)) => {
                print::note(&format!("{problem} (warning)"));
            }
            (None, _) => {}
        }
        Ok(file)
    }
}
