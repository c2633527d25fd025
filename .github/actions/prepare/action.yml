name: Prepare
description: Installs what the scripts in .ci expect of a Debian machine with Rust.

runs:
  using: composite
  steps:
    # The checkout belongs to the runner's user, and the container runs as root.
    - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      shell: bash
    - run: apt-get update && apt-get install -y --no-install-recommends iproute2
      shell: bash
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
        micromamba-binary-path: /usr/local/bin/micromamba
    - run: |
        micromamba create -q -y -p /opt/python --override-channels -c conda-forge "python=$(cat .python-version)"
        echo /opt/python/bin >>"$GITHUB_PATH"
      shell: bash
