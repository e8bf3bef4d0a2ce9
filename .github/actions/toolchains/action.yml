name: Toolchains
description: Install the languages of the extended tests, which also run brokers, the console and other SDKs.

runs:
  using: composite
  steps:
    # The wheel is also tested with the newest Python. The last one installed is the default.
    - uses: actions/setup-python@v5
      with:
        python-version: "3.15"
    - uses: actions/setup-python@v5
      with:
        python-version-file: .python-version
    - uses: actions/setup-node@v4
      with:
        node-version: "26"
    - uses: actions/setup-go@v5
      with:
        go-version: "1.27"
        cache: false
    - uses: actions/setup-java@v4
      with:
        distribution: temurin
        java-version: "25"
    - name: Install Maven with the runner's own
      shell: bash
      env:
        VERSION: 3.10.3
      run: |
        mvn -q -B --strict-checksums dependency:copy -DoutputDirectory="$RUNNER_TEMP" \
          -Dartifact="org.apache.maven:apache-maven:$VERSION:tar.gz:bin"
        tar -xzf "$RUNNER_TEMP/apache-maven-$VERSION-bin.tar.gz" -C "$RUNNER_TEMP"
        echo "$RUNNER_TEMP/apache-maven-$VERSION/bin" >>"$GITHUB_PATH"
