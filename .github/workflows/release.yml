# Publishes a release when its tag, such as v0.8.0, is pushed: archives and Debian packages on the page
# of releases, and the images and the chart in this repository's container registry. Only the last job
# may write, and it begins when everything has been built and checked.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  tag:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: .ci/check-tag "$GITHUB_REF_NAME"

  ci:
    needs: tag
    uses: ./.github/workflows/ci.yml
    with:
      steps: all

  build:
    needs: tag
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    env:
      ARCHITECTURE: ${{ matrix.architecture }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: sudo apt-get update -qq && sudo apt-get install -y -qq musl-tools
      - run: .ci/release --output "$RUNNER_TEMP/dist"
      # Ubuntu lets only root create namespaces.
      - run: sudo .ci/check-release "$RUNNER_TEMP/dist"
      - name: Build the images
        run: |
          build() {
            docker build --tag "$1:$ARCHITECTURE" --file "$2" "${@:3}" \
              --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
            docker run --rm "$1:$ARCHITECTURE" --help >/dev/null
            docker cp "$(docker create "$1:$ARCHITECTURE"):/usr/share/doc/$1/copyright" "$RUNNER_TEMP"
            .ci/check-notices "$1" "$RUNNER_TEMP/copyright"
            docker save --output "$RUNNER_TEMP/dist/$1.image" "$1:$ARCHITECTURE"
          }
          build kv-daemon kv-daemon/deploy/Dockerfile --build-arg "RAFT_KV_BUILD=${GITHUB_SHA:0:12}"
          build kv-operator kv-daemon/operator/Dockerfile
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.architecture }}
          path: ${{ runner.temp }}/dist
          if-no-files-found: error
          retention-days: 7

  publish:
    needs: [ci, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # Each artifact gets a directory of its own.
      - uses: actions/download-artifact@v8
        with:
          path: built
      - name: Name the version and the registry
        run: |
          echo "VERSION=${GITHUB_REF_NAME#v}" >>"$GITHUB_ENV"
          # The name of an image has no capital letters.
          echo "REGISTRY=ghcr.io/${GITHUB_REPOSITORY,,}" >>"$GITHUB_ENV"
      - name: Collect the files
        run: |
          mkdir dist
          mv built/*/*.tar.gz built/*/*.deb dist
          cat built/*/SHA256SUMS >dist/SHA256SUMS
          # The published chart installs the published image.
          chart=kv-daemon/operator/chart
          sed -i "s|^image: .*|image: $REGISTRY/kv-operator:$VERSION|" "$chart/values.yaml"
          helm template "$chart" | grep -F "$REGISTRY/kv-operator:$VERSION"
          helm package "$chart" --version "$VERSION" --app-version "$VERSION" --destination dist
          cd dist
          sha256sum -- *.tgz >>SHA256SUMS
          sha256sum --check SHA256SUMS
      - name: Push the images and the chart
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          for name in kv-daemon kv-operator; do
            image=$REGISTRY/$name:$VERSION
            for architecture in amd64 arm64; do
              docker load --input "built/$architecture/$name.image"
              docker tag "$name:$architecture" "$image-$architecture"
              docker push "$image-$architecture"
            done
            docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          done
          helm push dist/*.tgz "oci://$REGISTRY/charts"
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --title "$VERSION" --notes \
            "Read [the changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md) before you upgrade."
