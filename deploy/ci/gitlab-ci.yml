# Plans merge requests, applies merges and detects drift. See "Git and CI" in the manual.
#
# Save this file as .gitlab-ci.yml, and the script hafleet-ci as ci/hafleet-ci. Add a pipeline schedule for the drift job.
# The runners need hafleet, git, curl and jq, and access to ports 7440 and 7441 of the load balancers.
variables:
  HAFLEET_ENDPOINT: lb1.example.com,lb2.example.com,lb3.example.com
  # The fleet's root CA certificate, a file in this repository. It is not secret.
  HAFLEET_CA: hafleet-ca.pem
  # The `name` of the provider in the spec's `sign_in` section.
  HAFLEET_PROVIDER: gitlab
  # In a team's repository, the directory with its parts. In the fleet's repository, the spec directory, such as `fleet`.
  SPECS: services
  # The team, if this repository holds all of its parts: parts that have no file are then removed. Otherwise empty.
  TEAM: shop
  # `true` if the fleet's repository also holds the parts of all teams.
  WITH_PARTS: "false"

.sign-in:
  id_tokens:
    HAFLEET_ID_TOKEN:
      # The `audience` of the provider.
      aud: hafleet-shop

plan:
  extends: .sign-in
  rules:
    # No sign-in rule admits a fork.
    - if: $CI_PIPELINE_SOURCE == "merge_request_event" && $CI_MERGE_REQUEST_SOURCE_PROJECT_ID == $CI_MERGE_REQUEST_PROJECT_ID
  tags: [hafleet-plan]
  interruptible: true
  script:
    - ci/hafleet-ci plan

apply:
  extends: .sign-in
  rules:
    - if: $CI_PIPELINE_SOURCE == "push" && $CI_COMMIT_BRANCH == $CI_DEFAULT_BRANCH
  # Merge requests run unreviewed code, so protect this runner.
  tags: [hafleet-apply]
  # Enable "Prevent outdated deployment jobs" in the project, so that an old job cannot undo later merges.
  environment: load-balancers
  resource_group: hafleet-apply
  script:
    - ci/hafleet-ci apply

drift:
  extends: .sign-in
  rules:
    - if: $CI_PIPELINE_SOURCE == "schedule" || $CI_PIPELINE_SOURCE == "web"
  tags: [hafleet-plan]
  script:
    - ci/hafleet-ci drift
