name: make
description: Runs targets of the Makefile.

inputs:
  target:
    description: The arguments of make.
    required: true
  as_root:
    description: Install the programs for tests with namespaces and browsers, and run as root.
    default: ""

runs:
  using: composite
  steps:
    - uses: actions/setup-python@v6
      with:
        python-version-file: .python-version
    - uses: actions/setup-node@v6
      with:
        node-version-file: web/package.json
    - if: inputs.as_root != 'true'
      shell: bash
      run: make ${{ inputs.target }}
    - if: inputs.as_root == 'true'
      shell: bash
      run: |
        chmod o+x "$HOME"  # some tests read the clone as another user, or from a user namespace
        sudo git config --global --add safe.directory "$PWD"
        sudo apt-get update -q
        sudo apt-get install -qy bubblewrap debian-archive-keyring iproute2 mariadb-server-core memcached mmdebstrap nginx-light postgresql rsync
        sudo env CI=true "PATH=$PATH" make ${{ inputs.target }}
