# Plans pull requests, applies merges and detects drift. See "Git and CI" in the manual.
#
# Save this file as .github/workflows/hafleet.yml, and the script hafleet-ci as ci/hafleet-ci. The runners need hafleet,
# git, curl and jq, and access to ports 7440 and 7441 of the load balancers.
name: hafleet

on:
  pull_request:
    branches: [main]
  push:
    branches: [main]
  schedule:
    - cron: "17 * * * *"
  workflow_dispatch:

env:
  HAFLEET_ENDPOINT: lb1.example.com,lb2.example.com,lb3.example.com
  # The fleet's root CA certificate, a file in this repository. It is not secret.
  HAFLEET_CA: hafleet-ca.pem
  # The `name` and `audience` of the provider in the spec's `sign_in` section.
  HAFLEET_PROVIDER: github
  HAFLEET_AUDIENCE: hafleet-shop
  # In a team's repository, the directory with its parts. In the fleet's repository, the spec directory, such as `fleet`.
  SPECS: services
  # The team, if this repository holds all of its parts: parts that have no file are then removed. Otherwise empty.
  TEAM: shop
  # `true` if the fleet's repository also holds the parts of all teams.
  WITH_PARTS: "false"

permissions:
  contents: read
  id-token: write

jobs:
  plan:
    # Pull requests from forks get no ID token.
    if: github.event_name == 'pull_request' && github.event.pull_request.head.repo.full_name == github.repository
    runs-on: [self-hosted, hafleet-plan]
    permissions:
      contents: read
      id-token: write
      pull-requests: write
    concurrency:
      group: hafleet-plan-${{ github.event.pull_request.number }}
      cancel-in-progress: true
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: ci/hafleet-ci plan
        env:
          GITHUB_TOKEN: ${{ github.token }}
          PULL_REQUEST: ${{ github.event.pull_request.number }}

  apply:
    if: github.event_name == 'push'
    # Pull requests run unreviewed code, so they must not be able to use this runner.
    runs-on: [self-hosted, hafleet-apply]
    # The sign-in rule that grants write access requires this environment. Restrict it to the branch main.
    environment: load-balancers
    concurrency: hafleet-apply
    steps:
      - uses: actions/checkout@v4
        with:
          # The newest commit, so that a rerun of an old job does not undo later merges.
          ref: main
          persist-credentials: false
      - run: ci/hafleet-ci apply

  drift:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: [self-hosted, hafleet-plan]
    steps:
      - uses: actions/checkout@v4
        with:
          ref: main
          persist-credentials: false
      - run: ci/hafleet-ci drift
