name: keep-logs
description: Uploads the output of the tests and the logs of their nodes.
inputs:
  name:
    description: The name of the artifact.
    required: true
runs:
  using: composite
  steps:
    # One archive, because the tests leave unreadable folders, and names that an artifact cannot have.
    - shell: bash
      run: |
        sudo find target -type f \( -name '*.log' -o -path 'target/outputs/*' \) -print0 |
          sudo tar --create --gzip --file="$RUNNER_TEMP/logs.tar.gz" --null --files-from=-
    - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
      with:
        name: ${{ inputs.name }}
        path: ${{ runner.temp }}/logs.tar.gz
        retention-days: 14
