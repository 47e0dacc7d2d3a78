//! Runs the jobs of the workflows in `deploy/ci` against a fleet. A `curl` stub emulates the comment APIs of GitHub and
//! GitLab, and a fake OIDC issuer provides the jobs' ID tokens. The fleet uses the sign-in rules from the manual.
//!
//! Each workflow has three jobs: `plan` comments on a pull request, `apply` runs after a merge, and `drift` runs on a
//! schedule and fails if the fleet differs from the repository.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use hafleet_tests::host::hafleet_binary;
use hafleet_tests::oidc::{CA_FILE, FakeIssuer};
use hafleet_tests::teams::Service;
use hafleet_tests::{CommandOutput, Fleet};
use serde_json::{Value, json};

use super::{PORTS, assert_contains, start_fleet};
use crate::{EXIT_HAS_CHANGES, EXIT_INVALID, EXIT_REFUSED, EXIT_UNREACHABLE};

/// Emulates the comment APIs of GitHub and GitLab, and stores the comments in `comments.json`. The `for` loop assigns
/// each argument to `$url` in turn. After the loop, `$url` holds the last argument, which is the actual URL.
const CURL_STUB: &str = r#"#!/bin/sh
set -eu
method=GET
for url; do
  case ${previous:-} in
  --request) method=$url ;;
  --data-binary) body=${url#@} ;;
  --header) grep -q ' secret-token$' "${url#@}" ;;
  esac
  previous=$url
done
update() {
  jq --slurpfile request "$body" --arg id "${url##*/}" "$1" comments.json >new.json && mv new.json comments.json
}
case "$method $url" in
"GET api/user") echo '{"username": "bot"}' ;;
"GET api/repos/org/repo/issues/7/comments?"* | "GET api/projects/3/merge_requests/7/notes?"*)
  jq --argjson page "${url##*=}" '.[($page - 1) * 100:$page * 100]' comments.json ;;
"POST api/repos/org/repo/issues/7/comments")
  update '. + [$request[0] + {id: length, user: {login: "github-actions[bot]"}}]' ;;
"POST api/projects/3/merge_requests/7/notes")
  update '. + [$request[0] + {id: length, author: {username: "bot"}}]' ;;
"PATCH api/repos/org/repo/issues/comments/"* | "PUT api/projects/3/merge_requests/7/notes/"*)
  update '.[$id | tonumber] += $request[0]' ;;
*) exit 22 ;;
esac
"#;

const GITHUB_ENV: &[(&str, &str)] = &[
    ("GITHUB_API_URL", "api"),
    ("GITHUB_REPOSITORY", "org/repo"),
    ("GITHUB_TOKEN", "secret-token"),
    ("PULL_REQUEST", "7"),
];

const GITLAB_ENV: &[(&str, &str)] = &[
    ("GITLAB_CI", "true"),
    ("CI_API_V4_URL", "api"),
    ("CI_MERGE_REQUEST_PROJECT_ID", "3"),
    ("CI_MERGE_REQUEST_IID", "7"),
    ("GITLAB_TOKEN", "secret-token"),
];

/// A Git repository with one of the workflows, and the environment of its jobs.
struct Repository<'a> {
    fleet: &'a Fleet,
    directory: PathBuf,
    workflow: String,
    environment: Vec<(&'a str, &'a str)>,
    issuer: FakeIssuer,
}

impl<'a> Repository<'a> {
    /// Creates a repository with one empty commit. `workflow` is the name of a file in `deploy/ci`.
    fn new(fleet: &'a Fleet, workflow: &str, environment: Vec<(&'a str, &'a str)>) -> Self {
        let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/ci");
        let repository = Self {
            fleet,
            directory: fleet.scratch().directory("repository"),
            workflow: fs::read_to_string(deploy.join(workflow)).expect("the workflow exists"),
            environment,
            issuer: FakeIssuer::start(fleet.outside(), fleet.outside_address()),
        };
        let root_ca = fs::read_to_string(fleet.root_ca_path()).expect("the CA exists");
        repository.write("hafleet-ca.pem", &root_ca);
        let path = |name| repository.directory.join(name);
        repository.write("comments.json", "[]");
        repository.write("bin/curl", CURL_STUB);
        fs::set_permissions(path("bin/curl"), fs::Permissions::from_mode(0o755)).expect("a mode");
        symlink(hafleet_binary(), path("bin/hafleet")).expect("a link");
        symlink(deploy, path("ci")).expect("a link");
        let commit = "git -c user.name=ci -c user.email=ci@test commit -q --allow-empty -m first";
        repository
            .shell(&format!("git init -q && {commit}"))
            .expect_code(0);
        repository
    }

    fn write(&self, name: &str, content: &str) {
        let path = self.directory.join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        fs::write(path, content).expect("a file");
    }

    /// Returns the manual's `sign_in` section, adapted to the fake issuer, and a `files` section with that issuer's CA.
    /// `permission` is the YAML that authorizes the `apply` job, such as `role: admin`.
    fn sign_in_section(&self, permission: &str) -> String {
        let manual = include_str!("../../../docs/src/git.md");
        let start = manual
            .find("   sign_in:\n")
            .expect("the manual has the rules");
        // The section is in a code block that is indented by three spaces.
        let lines = manual[start..].lines().map(|line| line.strip_prefix("   "));
        let lines = lines.map_while(|line| line.filter(|line| *line != "```"));
        let lines = lines.map(|line| match line.split_once("issuer: ") {
            Some((indent, _)) => format!(
                "{indent}issuer: {}\n{indent}ca: {CA_FILE}\n",
                self.issuer.url()
            ),
            None => line.replace("teams: [shop]", permission) + "\n",
        });
        let files = json!({CA_FILE: self.issuer.ca_pem()});
        format!("{}files: {files}\n", lines.collect::<String>())
    }

    fn shell(&self, script: &str) -> CommandOutput {
        self.shell_with(script, Vec::new())
    }

    /// Runs `script` in the repository with additional environment `variables`, and without a client certificate.
    fn shell_with(&self, script: &str, variables: Vec<(&str, String)>) -> CommandOutput {
        let client = self.fleet.client();
        let mut command = Command::new("/bin/sh");
        command.args(["-ec", script]).current_dir(&self.directory);
        command.env_clear().envs(self.environment.iter().copied());
        command.env(
            "PATH",
            format!("{}/bin:/usr/bin:/bin", self.directory.display()),
        );
        command.envs(variables);
        command.env("HAFLEET_ENDPOINT", client.endpoints.join(","));
        client.run_command(command)
    }

    /// Runs the command of `job`, with the ID token that the job normally gets.
    fn run_job(&self, job: &str) -> CommandOutput {
        self.run_job_triggered_as(job, job)
    }

    /// Runs the command of `job`, but with the ID token of the job named `trigger`. That token has the event and the Git
    /// reference that normally start `trigger`.
    fn run_job_triggered_as(&self, job: &str, trigger: &str) -> CommandOutput {
        // Finds the workflow's YAML block `name`. An empty line ends each block. GitHub's jobs are indented under
        // `jobs:`, whereas GitLab's are top-level keys.
        let section = |name: &str| {
            let mut sections = self.workflow.split("\n\n");
            let heading = format!("{name}:\n");
            sections.find(|section| {
                section
                    .trim_start_matches("jobs:\n")
                    .trim_start()
                    .starts_with(&heading)
            })
        };
        let job = section(job).expect("the job exists");
        let command = job.lines().find(|line| line.contains("ci/hafleet-ci"));
        let command = command
            .expect("the job has a command")
            .trim_start_matches([' ', '-']);

        // Pass on the workflow's sign-in settings.
        let names = ["HAFLEET_CA", "HAFLEET_PROVIDER", "HAFLEET_AUDIENCE"].into_iter();
        let settings =
            names.filter_map(|name| Some((name, setting(&self.workflow, name)?.to_owned())));
        let mut variables: Vec<_> = settings.collect();

        // Provide an ID token only if the job requests one. A GitHub job does so with `id-token: write`. A GitLab job
        // inherits `id_tokens` from the template that it extends.
        let mut claims = job_claims(trigger);
        claims["environment"] = json!(setting(job, "environment"));
        // A GitHub job's own permissions replace those of the workflow.
        let permissions = Some(job)
            .filter(|job| job.contains("permissions:"))
            .or(section("permissions"));
        if permissions.is_some_and(|permissions| permissions.contains("id-token: write")) {
            variables.extend(self.issuer.serve_actions_token(claims));
        } else if let Some(template) = setting(job, "extends").and_then(section) {
            assert_contains(template, &["id_tokens:\n    HAFLEET_ID_TOKEN:\n"]);
            claims["aud"] = json!(setting(template, "aud"));
            variables.push(("HAFLEET_ID_TOKEN", self.issuer.token(claims)));
        }
        self.shell_with(command.trim_start_matches("run: "), variables)
    }

    fn comments(&self) -> Vec<String> {
        let json = fs::read(self.directory.join("comments.json")).expect("a file");
        let comments: Vec<Value> = serde_json::from_slice(&json).expect("JSON");
        let bodies = comments.iter().map(|comment| comment["body"].as_str());
        bodies
            .map(|body| body.expect("a body").to_owned())
            .collect()
    }
}

/// Returns the value of the first line `name: value` in `yaml`.
fn setting<'a>(yaml: &'a str, name: &str) -> Option<&'a str> {
    let mut lines = yaml.lines();
    lines.find_map(|line| line.trim_start().strip_prefix(name)?.strip_prefix(": "))
}

/// Returns the ID token claims for `job`, as GitHub and GitLab document them. Both providers send only string values.
fn job_claims(job: &str) -> Value {
    let (event, source, reference) = match job {
        "plan" => ("pull_request", "merge_request_event", "refs/pull/7/merge"),
        "apply" => ("push", "push", "refs/heads/main"),
        _ => ("schedule", "schedule", "refs/heads/main"),
    };
    json!({
        "repository_id": "456789", "event_name": event, "ref": reference,
        "project_id": "456789", "pipeline_source": source, "ref_path": reference,
        "ref_protected": (job != "plan").to_string(),
    })
}

#[test]
#[ignore = "needs root"]
fn github_workflow_deploys_a_team_without_an_admin_key() {
    let (fleet, spec) = start_fleet();
    let _servers = fleet.start_servers(PORTS);
    let member = fleet.member_of("shop");
    let environment = [
        GITHUB_ENV,
        &[("SPECS", "services/*.yaml"), ("TEAM", "shop")],
    ]
    .concat();
    let repository = Repository::new(&fleet, "github-actions.yml", environment);
    fleet.enable_sign_in(&(spec + &repository.sign_in_section("teams: [shop]")));
    let cart = Service::new("shop", "cart");
    let [first, second] = PORTS.map(|port| cart.part(&fleet, port));
    // The file name has shell metacharacters, which the workflow must not interpret.
    let file = "services/my `cart` $(false).yaml";

    // A host outside the team's grant is rejected, and the job reports that in a comment.
    repository.write(file, &first.replace("host: shop.test", "host: bank.test"));
    repository.run_job("plan").expect_code(EXIT_INVALID);
    let rejection = repository.comments().concat();
    assert_contains(&rejection, &[file, ": rejected\n"]);

    // Insert 100 copies of that comment under another user's name. The API returns 100 comments per page, so the job's
    // own comment moves to the second page. The next plan must update only the job's own comment.
    let pad =
        "jq '[range(100) as $id | .[0] + {id: $id, user: {login: \"ada\"}}] + [.[0] + {id: 100}]'";
    let script = format!("{pad} comments.json >new.json; mv new.json comments.json");
    repository.shell(&script).expect_code(0);
    repository.write(file, &first);
    repository.run_job("plan").expect_code(0);
    let comments = repository.comments();
    assert_eq!(comments[..comments.len() - 1], vec![rejection; 100]);
    assert_contains(&comments[100], &[": changes\n", "+part: shop/cart"]);

    // A pull request could edit the workflow to run the `apply` job. The job's ID token still names the pull request as
    // its trigger, so the job signs in only as a viewer.
    let denied = repository.run_job_triggered_as("apply", "plan");
    assert_contains(
        &denied.expect_code(EXIT_REFUSED).stdout,
        &["signed in as shop-plan (viewer)"],
    );

    // After the apply there is no drift, until a team member changes the part directly.
    repository.run_job("apply").expect_code(0);
    cart.wait_served(&fleet, PORTS[0]);
    repository.run_job("drift").expect_code(0);
    member.apply(&second, &[]).expect_code(0);
    let drift = repository.run_job("drift").expect_code(EXIT_HAS_CHANGES);
    assert_contains(&drift.stdout, &["port: 9002"]);

    // `drift` also fails if the fleet has a part that has no file in the repository.
    repository.write(file, &second);
    let without_file = Service::new("shop", "search").part(&fleet, PORTS[0]);
    member.apply(&without_file, &[]).expect_code(0);
    let drift = repository.run_job("drift").expect_code(EXIT_HAS_CHANGES);
    assert_contains(&drift.stdout, &["**Removes parts:**\n\n- `shop/search`"]);

    // A later push renames the part, and adds another file. The pull request keeps its one comment, which starts with
    // the removals, and the merge is one revision.
    repository.write(
        file,
        &second.replace("part: shop/cart", "part: shop/basket"),
    );
    let pay = Service::new("shop", "pay");
    repository.write("services/pay.yaml", &pay.part(&fleet, PORTS[0]));
    repository.run_job("plan").expect_code(0);
    let comments = repository.comments();
    assert_eq!(comments.len(), 101);
    assert_contains(
        &comments[100],
        &[": changes\n\n**Removes parts:**\n\n- `shop/cart`\n- `shop/search`\n"],
    );
    let applied = repository.run_job("apply").expect_code(0);
    assert_eq!(
        applied.stdout.matches(" stored by ").count(),
        1,
        "{applied}"
    );
    pay.wait_served(&fleet, PORTS[0]);
    cart.wait_served(&fleet, PORTS[1]);
    repository.run_job("drift").expect_code(0);

    // A pattern that misses a part because of its extension must not prune it.
    repository
        .shell("mkdir services/pay && mv services/pay.yaml services/pay/lb.yml")
        .expect_code(0);
    let nested = vec![("SPECS", "services/*.yaml services/*/*.yaml".to_owned())];
    let missed = repository.shell_with("ci/hafleet-ci apply", nested);
    missed.expect_failure(EXIT_INVALID, &["misses the part services/pay/lb.yml"]);

    // Without `TEAM`, a deleted file gets a comment, but its part stays.
    let without_team = [GITHUB_ENV, &[("SPECS", "services")]].concat();
    let repository = Repository {
        environment: without_team,
        ..repository
    };
    repository.shell("rm -r services/pay").expect_code(0);
    repository.run_job("plan").expect_code(0);
    assert_contains(
        &repository.comments()[101],
        &["some parts have no file", "`shop/pay`"],
    );
    repository.run_job("apply").expect_code(0);
    assert!(pay.is_served(&fleet, PORTS[0]));
}

#[test]
#[ignore = "needs root"]
fn gitlab_workflow_deploys_the_fleet_and_keeps_the_parts() {
    let (fleet, spec) = start_fleet();
    let _servers = fleet.start_servers(PORTS);
    let cart = Service::new("shop", "cart");
    let part = cart.part(&fleet, PORTS[0]);
    fleet
        .member_of("shop")
        .apply(&part, &["--wait"])
        .expect_code(0);
    let environment = [GITLAB_ENV, &[("SPECS", "fleet")]].concat();
    let mut repository = Repository::new(&fleet, "gitlab-ci.yml", environment);
    let spec = spec + &repository.sign_in_section("role: admin");
    fleet.enable_sign_in(&spec);

    // A plan without changes posts no comment. The first plan with changes posts a comment, and later plans update it.
    // Each change replaces the spec's *marker*, a response header value that is initially `first`.
    repository.write("fleet/spec.yaml", &spec);
    repository.run_job("plan").expect_code(0);
    assert_eq!(repository.comments(), [""; 0]);
    for marker in ["second", "third"] {
        repository.write(
            "fleet/spec.yaml",
            &spec.replace(" first\n", &format!(" {marker}\n")),
        );
        repository.run_job("plan").expect_code(0);
        let comments = repository.comments();
        assert_eq!(comments.len(), 1);
        assert_contains(&comments[0], &["not validated by HAProxy", marker]);
    }

    // The `drift` job fails until the changed spec is applied. The `drift` job's ID token does not permit an apply.
    repository.run_job("drift").expect_code(EXIT_HAS_CHANGES);
    repository
        .run_job_triggered_as("apply", "drift")
        .expect_code(EXIT_REFUSED);
    repository.run_job("apply").expect_code(0);
    fleet.wait_served("third");
    cart.wait_served(&fleet, PORTS[0]);
    repository.run_job("drift").expect_code(0);

    // If `WITH_PARTS` is set, the `drift` job also compares the parts.
    repository.environment.push(("WITH_PARTS", "true"));
    repository.write("fleet/parts/shop/cart.yaml", &cart.part(&fleet, PORTS[1]));
    repository.run_job("drift").expect_code(EXIT_HAS_CHANGES);
    // An unreachable fleet results in a different exit code than drift does.
    fleet.kill_agent(1);
    repository.run_job("drift").expect_code(EXIT_UNREACHABLE);
}
