# A new release of a dependency can break the tests without any commit. This run also has the
# repetitions that take too long for every change.
#
# The schedule has a file of its own, because GitHub disables a scheduled workflow after 60 days
# without activity. In ci.yml, that could also stop the runs for pushes and pull requests.
name: Weekly

on:
  schedule:
    - cron: "17 4 * * 1" # every Monday

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml
    with:
      weekly: true
