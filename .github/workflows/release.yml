name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tests:
    uses: ./.github/workflows/tests.yml

  build:
    needs: tests
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo apt-get update && sudo apt-get install -y binutils rpm
      - run: ./examples/deploy/release.sh
      - name: Install the .deb and the archive, and run a job with each
        run: |
          (cd dist && sha256sum --check SHA256SUMS)
          sudo apt-get install -y ./dist/ckptfs_*.deb
          tar -C "$RUNNER_TEMP" -xf dist/ckptfs-*.tar.gz
          for ckptfs in /usr/bin/ckptfs "$RUNNER_TEMP/ckptfs/bin/ckptfs"; do
            store=$(mktemp -d)
            "$ckptfs" doctor
            "$ckptfs" run --durable "$store" -- sh -c "echo weights > \$CKPTFS_DIR/model.pt"
            grep -x weights "$store/model.pt"
          done
      - name: Start a cluster as a service, and save as a user
        run: |
          { cat /usr/share/ckptfs/ckpt.toml; echo 'new_cluster = true'; } | sudo tee /etc/ckptfs/ckpt.toml
          sudo systemctl enable --now ckptfs@ckpt
          echo weights > /ckpt/model.pt
          ckptfs report /ckpt
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - name: Install the wheel
        run: |
          sudo apt-get install -y libfuse3-dev pkg-config
          python3.15 -m venv "$RUNNER_TEMP/venv"
          "$RUNNER_TEMP/venv/bin/pip" install dist/wheels/*.whl
          "$RUNNER_TEMP/venv/bin/ckptfs" status /ckpt
      - name: Install the .rpm
        run: docker run --rm -v "$PWD/dist:/dist:ro" rockylinux:9 sh -c 'dnf install -y /dist/*.rpm && ckptfs --version'
      - uses: actions/upload-artifact@v6
        with:
          name: ckptfs-x86_64
          path: dist
          if-no-files-found: error
