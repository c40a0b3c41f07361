# make help lists the targets. A fresh clone needs only Go, git and make to build and to run
# make test. make test-all also needs a C compiler, Node.js and Python, with which it installs PyTorch.

SHELL := /bin/sh
GO ?= go
BIN := bin
CACHE := $(CURDIR)/.cache
# All checkouts share downloads and compiled tests in this folder. CACHE has links into it.
STORE ?= $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/distorch

# The file VERSION has the number of the release. A build names its commit besides,
# unless that is the tagged release itself; outside a clone it is "devel". internal/build does the same without make.
RELEASE := $(shell cat VERSION)
COMMIT := $(shell git diff --quiet HEAD 2>/dev/null && git describe --tags --exact-match --match 'v$(RELEASE)' 2>/dev/null || git describe --always --exclude '*' --abbrev=12 --dirty=.dirty 2>/dev/null || echo devel)
VERSION := $(RELEASE)$(if $(filter v$(RELEASE),$(COMMIT)),,+$(COMMIT))

# A publisher names the locations of the release files and of the image on the command line.
# These assignments keep the environment from changing a build.
DOWNLOAD_URL :=
REGISTRY :=
$(if $(filter-out https://%,$(DOWNLOAD_URL)),$(error DOWNLOAD_URL=$(DOWNLOAD_URL) is not one https:// address: name the folder that will serve the files of dist/))
location = $(if $2, -X github.com/distorch/distorch/internal/base/joinline.$1=$(patsubst oci://%,%,$(2:/=)))
# The setup manager orders the builds of one release by the times of their commits.
COMMIT_TIME := -X github.com/distorch/distorch/cmd/internal/setup.commitTime=$(shell git log -1 --format=%ct 2>/dev/null)
LDFLAGS := -s -w $(COMMIT_TIME) -X main.stamp=$(VERSION)$(call location,downloadURL,$(DOWNLOAD_URL))$(call location,registry,$(REGISTRY))

# cgo is off: one static binary that runs wherever the kernel does. The race
# detector is the exception and needs a C compiler (see test/support/testsum).
export CGO_ENABLED := 0

# What a user's environment may hold must not change the build: no workspace of
# theirs, and no stamp from git, which fails in a checkout that another user owns.
export GOWORK := off
# With -trimpath everywhere, builds, tests, lint and packages share one build cache.
export GOFLAGS := -buildvcs=false -trimpath

# The compiler, the linker and the linters are faster with less garbage collection.
build lint lint-linux cross dist site check-generated test-windows: export GOGC := 300

# $(call read-list,FILES) returns the words of the files, without their comment lines.
HASH := \#
read-list = $(or $(shell sed '/^$(HASH)/d' $1 </dev/null),$(error the list '$1' is missing or empty))

LINT := $(CACHE)/go-lint/golangci-lint

# TESTS=short omits a suite's long tests. It is the default only of a plain make test.
short = $(filter short,$(TESTS))
$(if $(filter-out short all,$(TESTS)),$(error TESTS=$(TESTS) is unknown: use short or all))

# SEED decides the order of the tests and their random inputs.
SEED ?= 1
export RAPID_SEED := $(SEED)

GENERATED := { grep -rlE '^// Code generated .* DO NOT EDIT' proto agent --include=*.go --include=*.s; ls internal/page/src/*.gen.ts internal/page/bundle/*; } | sort

CROSS := windows/amd64 darwin/arm64 linux/arm64

# The systems that a release has binaries for.
SYSTEMS := linux/amd64 $(CROSS)

# Every target with a plain name is phony.
.PHONY: $(shell sed -n 's/^\([a-z0-9-]*\):.*/\1/p' $(MAKEFILE_LIST)) $(BIN)/distorch $(BIN)/distorch-chaos

help: ## list the targets
	@awk -F ':.*## ' '/^## / { print "\n" substr($$0, 4) } /^[a-z0-9-]+:.*## / { printf "  %-20s%s\n", $$1, $$2 }' $(MAKEFILE_LIST)

## Build

build: $(BIN)/distorch ## build bin/distorch

$(BIN)/distorch: # always asked: go build knows best what is up to date
	$(GO) build -ldflags '$(LDFLAGS)' -o $(BIN)/ ./cmd/distorch

PREFIX ?= $(HOME)/.local
install: $(BIN)/distorch ## copy bin/distorch to ~/.local/bin, or to PREFIX/bin
	mkdir -p '$(PREFIX)/bin'
	install $(BIN)/distorch '$(PREFIX)/bin/distorch'
	@case ":$$PATH:" in *':$(PREFIX)/bin:'*) ;; *) echo '$(PREFIX)/bin is not on your PATH. Add it with: export PATH="$(PREFIX)/bin:$$PATH"';; esac

# The library has its own devices to find, so it cannot be linked into a static binary.
UCX = @pkg-config --exists ucx && command -v $$($(GO) env CC) >/dev/null || { echo 'make $@ needs UCX, pkg-config and a C compiler: apt-get install libucx-dev pkg-config gcc, or dnf install ucx-devel pkgconf gcc' >&2; exit 2; }

build-ucx: ## build bin/distorch for RDMA fabrics (InfiniBand, RoCE) as well
	$(UCX)
	CGO_ENABLED=1 $(GO) build -tags ucx -ldflags '$(LDFLAGS)' -o $(BIN)/distorch ./cmd/distorch

quickstart: $(BIN)/distorch ## split a model over three agents, and kill one; NETNS=1: each in a network namespace
	./$(BIN)/distorch quickstart $(if $(filter 1,$(NETNS)),--netns) $(QUICKSTARTFLAGS)

clean: ## remove what was built; the caches stay (delete .cache and ~/.cache/distorch for those)
	rm -rf $(BIN) dist out

## Release

# The image for amd64 also has a cgo build, for NVML. NVML_CC names its C compiler, and none omits it.
# By default a compiler is searched for, and a warning reports that none was found.
NVML_CC :=

# SITE=none omits the hardware guide from make dist.
SITE :=

# The PyPI project of the wheels. Without it, neither they nor the Comfy Registry's pack are built.
# It has no default, because that pack installs whatever the owner of this name publishes.
WHEEL_NAME :=

# Files are dated by the commit, so that it gives the same bytes again.
PACKAGING = $(CACHE)/bin/packaging -nfpm $(CACHE)/bin/nfpm -imager $(CACHE)/bin/image -registry '$(REGISTRY)' -download-url '$(DOWNLOAD_URL:/=)' -wheel-name '$(WHEEL_NAME)' -nvml-cc '$(NVML_CC)' -version '$(VERSION)' -time $$(git log -1 --format=%ct 2>/dev/null || echo 0) -ldflags '$(LDFLAGS)'

dist: ## archives, packages, image, chart, install scripts and hardware guide of this version into dist/; SYSTEMS='linux/amd64 ...' for fewer systems; WHEEL_NAME=NAME adds the wheels and the Registry's pack
	@mkdir -p $(CACHE)/bin
	$(GO) -C tools build -o $(CACHE)/bin/ github.com/goreleaser/nfpm/v2/cmd/nfpm ./image ./packaging
	$(PACKAGING) $(SYSTEMS)
	$(if $(filter none,$(SITE)),,@$(MAKE) --no-print-directory site)
	@ls -l dist

pack-archive: $(if $(PROGRAM),,$(BIN)/distorch) ## only distorch-comfyui-OS-ARCH.zip, of bin/distorch or of PROGRAM=FILE, into dist/ or OUT=DIR; WHEEL_NAME=NAME adds its wheel and the Registry's pack
	@$(GO) -C tools build -o $(CACHE)/bin/ ./packaging
	@$(PACKAGING) -program '$(or $(PROGRAM),$(BIN)/distorch)' -out '$(or $(OUT),dist)'

site: ## the hardware guide as static files, with the planner as WebAssembly, into dist/site
	rm -rf dist/site
	$(GO) run ./cmd/internal/site dist/site
	$(GO) -C tools run ./pagegen -site '$(CURDIR)/dist/site'

image: ## the container image as an OCI archive and the Helm chart, into dist/
	@mkdir -p $(CACHE)/bin
	$(GO) -C tools build -o $(CACHE)/bin/ ./image ./packaging
	$(PACKAGING) -containers $(filter linux/%,$(SYSTEMS))
	@ls -l dist/distorch-image.tar dist/distorch-chart.tgz

image-push: ## REGISTRY=HOST/PATH: both to a registry, as `docker login` or `podman login` has it; PUSHFLAGS=-plain-http for one without TLS
	@test -n "$(REGISTRY)" || { echo 'make image-push REGISTRY=HOST/PATH: names the registry, such as registry.example.com/ai' >&2; exit 2; }
	@$(MAKE) --no-print-directory image
	@$(CACHE)/bin/image push -registry '$(REGISTRY)' -image dist/distorch-image.tar -chart dist/distorch-chart.tgz $(PUSHFLAGS)

## Test

# Four packages and four tests run at a time even on two cores, because many tests wait for I/O.
# Tests allocate and drop large buffers, so they run faster with less garbage collection. make lint runs vet.
# Linking takes about a second per package, so $(call testsum,NAME) keeps the binaries in STORE/tests/NAME.
# A lock keeps another checkout from replacing them meanwhile.
lock = $(if $(shell mkdir -p '$(STORE)/tests' && command -v flock),flock -o '$(STORE)/tests/$1.lock')
# The short form draws 30 inputs for each property instead of 100.
testsum = GOGC=400 $(if $(short),RAPID_CHECKS=30) $(lock) $(GO) run ./test/support/testsum -binaries '$(STORE)/tests/$1' -vet=off -p 4 -parallel 4 -shuffle=$(SEED) -timeout=20m \
	$(SHORT_FLAGS)
SHORT_FLAGS = $(if $(short),-exec 'sh "$(CURDIR)/test/support/testsum/short.sh"')
PKG ?= ./...
any-of = $(subst $() ,|,$(strip $1))
SLOWEST = $(call read-list,test/packages/slowest.txt)
packages-except = $$($(GO) list $(PKG) | grep -vE '^github.com/distorch/distorch/($(call any-of,$1))(/|$$)' | \
	sed -E 's%^github.com/distorch/distorch/($(call any-of,$(SLOWEST)))$$%!&%' | LC_ALL=C sort | tr -d '!')

# A test that needs Python has "PyTorch" in its name, or belongs to the torch engine.
test: TESTS ?= $(if $(filter ./...,$(PKG)),short)
test: ## the tests that need only Go; TESTS=all adds the long ones, PKG=./store runs all of some packages, SEED=N changes order and random inputs
	$(call testsum,go) -skip PyTorch $(TESTFLAGS) -- $(call packages-except,agent/engine/torch)
	@$(if $(short),echo 'The tests in the files long_tests.txt did not run. make test TESTS=all runs them too.')

# Lint has no timeouts, so it uses the CPU time that the tests leave. The Go tests keep two cores busy.
# The pack's tests then run in four processes, because many wait for a cluster. Only one of them starts a rig.
check: build ## build, lint for Linux, and the short Go and pack tests
	@nice -n 19 $(MAKE) --no-print-directory --keep-going lint-linux >'$(CHECK_LOG)' 2>&1 & \
	trap 'kill $$!; exit 130' INT TERM; status=0; \
	$(MAKE) --no-print-directory test TESTS=short || status=1; \
	$(MAKE) --no-print-directory --keep-going -j4 check-pack-processes check-pack-core check-pack-others check-pack-scenes || status=1; \
	wait $$! && echo 'lint passed' || { cat '$(CHECK_LOG)'; status=1; }; \
	exit $$status

CHECK_LOG := $(BIN)/check-lint.log
check-pack-processes:
	@$(MAKE) --no-print-directory test-pack TESTS=short PACK='children endpoint'

check-pack-core:
	@$(MAKE) --no-print-directory test-pack TESTS=short PACK='models scheduler'

check-pack-others:
	@$(MAKE) --no-print-directory test-pack TESTS=short PACK='--without children endpoint models scheduler queues'

check-pack-scenes:
	@$(MAKE) --no-print-directory test-pack TESTS=all \
		PACK='test_queue.Queue.test_the_other_pc_samples_the_waiting_prompts test_released_names test_http_routes.RunningComfyUI'

test-all: ## every test: .ci/full
	.ci/full

NO_RACE = $(call read-list,test/packages/no_race.txt)
NO_RACE_TESTS = PyTorch $(call read-list,$(sort $(shell find * -name no_race_tests.txt)))
SHORT_RACE = $(call read-list,test/packages/short_race.txt)
UNINSTRUMENTED = $(call read-list,test/packages/uninstrumented.txt)

# Fewer tests run at a time here, because the detector slows those that use real time. By default
# it also makes every process sleep for 1 s at its exit, and the scripts start hundreds.
race = LONG_TESTS='long_tests.txt long_repeat_tests.txt' CGO_ENABLED=1 CGO_CFLAGS="$${CGO_CFLAGS:--O2 -g -Wno-deprecated-declarations}" GORACE="atexit_sleep_ms=0 $$GORACE" \
	$(call testsum,race) -race $(patsubst %,-gcflags=%=-race=false,$(UNINSTRUMENTED)) -p 2 -parallel 2 \
	-skip '$(call any-of,$(NO_RACE_TESTS))' $(TESTFLAGS) --

# This package runs alone. It needs almost 20 CPU minutes under the detector, so it would time out on one of two cores.
RACE_ALONE := cmd/internal/assemble

test-race: ## the concurrent packages again, under the race detector (needs a C compiler)
	@command -v $$($(GO) env CC) >/dev/null || { echo 'make test-race needs a C compiler: install gcc or clang' >&2; exit 2; }
	packages="$(if $(short),$(SHORT_RACE),$(call packages-except,$(NO_RACE)))"; \
	[ -n "$$packages" ] || { echo 'test/packages/no_race.txt excludes every package of PKG=$(PKG): name another one' >&2; exit 2; }; \
	for group in "$$(echo "$$packages" | grep -v '/$(RACE_ALONE)$$')" "$$(echo "$$packages" | grep '/$(RACE_ALONE)$$')"; do \
		[ -z "$$group" ] || $(race) $$group || status=1; \
	done; exit $${status:-0}

# The tests of agent/stage and verify run again with PyTorch in place of the native engine.
NOT_REPEATED = PyTorch $(sort $(call read-list,agent/stage/own_engine_tests.txt verify/own_engine_tests.txt))

TORCH_SUITES := test-torch-engine test-torch-named test-torch-repeated
test-torch: $(TORCH_SUITES) ## the torch engine, and the tests that depend on the engine again, on PyTorch's CPU
$(TORCH_SUITES): export DISTORCH_TEST_PYTHON := $(CACHE)/venv/bin/python
$(TORCH_SUITES): provide-venv

# PyTorch's idle threads would spin, and take the cores from the other tests.
$(TORCH_SUITES) test-golden: export OMP_WAIT_POLICY := passive

# Each has its own binaries, because make -j runs them at the same time. The named tests use those of make test.
test-torch-engine:
	$(call testsum,$@) $(TESTFLAGS) -- ./agent/engine/torch

test-torch-named:
	$(call testsum,go) -run PyTorch $(TESTFLAGS) -- $$(grep -rl --include='*_test.go' '^func Test.*PyTorch' ./agent ./cmd ./coordinator ./internal ./transport ./verify | sed 's|/[^/]*$$||' | grep -v engine/torch | sort -u)

test-torch-repeated:
	DISTORCH_TEST_ENGINE=torch $(call testsum,$@) -skip '$(call any-of,$(NOT_REPEATED))' $(if $(short),-run TestGoldenCases) $(TESTFLAGS) -- $(if $(short),,./agent/stage) ./verify

test-ucx: ## the transport by UCX, over its TCP and its shared memory; no RDMA device is needed
	$(UCX)
	CGO_ENABLED=1 $(GO) test -tags ucx -count=1 $(TESTFLAGS) ./transport ./transport/ucx

PACK :=
test-pack: $(BIN)/distorch provide-venv ## the ComfyUI node pack on a double of ComfyUI, with a real cluster behind it; PACK=queues selects folders, PACK='--without queues' omits them
	DISTORCH_BIN=$(CURDIR)/$(BIN)/distorch $(CACHE)/venv/bin/python comfyui/tests/run.py $(if $(short),--short) $(PACK)

# The pack and the PyTorch worker run in users' own Pythons. These are the ends of ComfyUI's range.
USER_PYTHONS := 3.10 3.15
USER_PYTHON_CASES = $(if $(short),flux/dev-bf16 flux/fp8-scaled flux/lora-kohya flux/masked,flux)
test-pythons: $(BIN)/distorch provide-venv $(USER_PYTHONS:%=provide-venv-%) ## the node pack and the PyTorch worker in the oldest and the newest Python
	for python in $(USER_PYTHONS:%=$(CACHE)/venv-%/bin/python); do \
		./$(BIN)/distorch verify --engine torch --python $$python --device cpu $(USER_PYTHON_CASES:%=model/arch/testdata/golden/%) && \
		DISTORCH_TEST_COMFYUI_PYTHON=$$python DISTORCH_BIN=$(CURDIR)/$(BIN)/distorch $(CACHE)/venv/bin/python comfyui/tests/run.py \
			$(call read-list,comfyui/tests/every_python.txt $(if $(short),,comfyui/tests/every_python_long.txt)) || exit 1; \
	done

# With UV_PYTHON= on the command line, uv also downloads Python, from a host other than PyPI.
UV_PYTHON ?= $(shell python3 -c 'import sys; print(sys.executable)')
test-uv: ## the setup page's installation with the real uv and a real PyTorch from PyPI (11 GB of free disk space)
	UV_PYTHON='$(UV_PYTHON)' $(GO) test -tags uv -count=1 -timeout 1h -v $(TESTFLAGS) ./cmd/internal/setup/pytorch

test-large: $(BIN)/distorch provide-venv ## two results of 1.3 GB through the node pack and a real cluster (Linux, 10 GB of RAM)
	DISTORCH_BIN=$(CURDIR)/$(BIN)/distorch $(CACHE)/venv/bin/python comfyui/tests/run.py large_result

# $(call test-tool,MODULE) runs the tests of another module, and keeps its binaries as testsum does.
# Without -count=1 go would not see that the chart or the program has changed.
test-tool = GOGC=400 $(call lock,$(notdir $1)) $(GO) -C $1 test -o '$(STORE)/tests/tools/' -ldflags='-s -w' -count=1 $(SHORT_FLAGS)

# helm brings Kubernetes' client, so it has a module of its own. The first time compiles
# both, for a minute or two; what tools/kube compiled is taken with the same versions.
test-chart: ## what the Helm chart writes, for each file of values in charts/distorch/ci, read as Kubernetes would
	$(call test-tool,tools/chart) ./...

test-image: $(BIN)/distorch ## the container image: its program run from nothing else, its NVML build on an imitated library, and a push (Linux, needs a C compiler)
	DISTORCH_BIN=$(CURDIR)/$(BIN)/distorch $(call test-tool,tools) ./image ./packaging

test-chaos: $(BIN)/distorch-chaos ## 37 faults on five kinds of cluster in network namespaces (Linux, as root), and 28 on the queue
	$(GO) run ./test/chaos -seeds $(if $(short),1-4,1-37) -again -where-possible $(CHAOSFLAGS)
	$(GO) run ./test/chaos/queue -distorch $(BIN)/distorch-chaos -last $(if $(short),4,14) -farms 4
	$(if $(short),,$(MAKE) test-tunnel)

test-tunnel: $(BIN)/distorch-chaos ## the commands of the guide to rented GPUs, with a real sshd behind NAT (Debian 12, as root)
	@{ command -v nft && command -v ssh; } >/dev/null || { echo 'make test-tunnel needs nft and ssh: apt-get install nftables openssh-client' >&2; exit 2; }
	sh test/chaos/tunnel/install-sshd.sh '$(CACHE)/sshd'
	$(GO) run ./test/chaos/tunnel -distorch $(BIN)/distorch-chaos -sshd '$(CACHE)/sshd'

chaos-queue: $(BIN)/distorch ## 200 process faults and 200 file faults while ComfyUI's API has prompts queued and running (Linux)
	$(GO) run ./test/chaos/queue $(CHAOSFLAGS)

chaos-home: $(BIN)/distorch ## COMFYUI_DIR=DIR: a queue through restarts, lost Wi-Fi, new addresses, sleep and games (Linux, as root; uses the Python of test-comfyui)
	$(GO) run ./test/chaos/home -comfyui '$(COMFYUI_DIR)' $(CHAOSFLAGS)

test-setup: $(BIN)/distorch provide-page ## COMFYUI_DIR=DIR: two PCs from the archive to its removal, in Chromium (Linux, as root; uses the Python of test-comfyui)
	PACK_ARCHIVE="$$($(MAKE) -s pack-archive PROGRAM=$(BIN)/distorch OUT='$(CACHE)/setup')" COMFYUI_DIR='$(abspath $(COMFYUI_DIR))' \
		node --test --test-reporter=spec $(SETUPFLAGS) test/setup/setup.test.mjs

test-install: $(BIN)/distorch provide-page ## COMFYUI_DIR=DIR: the wheel, the clone and the archive, each up to a served queue (Linux, as root; uses the Python of test-comfyui)
	@test -n "$(COMFYUI_DIR)" || { echo 'make test-install COMFYUI_DIR=DIR: DIR is a checkout of ComfyUI' >&2; exit 2; }
	COMFYUI_DIR='$(abspath $(COMFYUI_DIR))' node --test --test-reporter=spec $(SETUPFLAGS) test/setup/install.test.mjs

# SCENES='sdxl lost-pc' selects scenes, and HOLD=1 keeps the PCs running afterwards. State and logs stay in KEEP.
KEEP ?= $(CACHE)/household
test-household: $(if $(PROGRAM),,$(BIN)/distorch) provide-venv provide-comfyui-venv provide-page ## COMFYUI_DIR=DIR: the official templates on two ComfyUIs with simulated GPUs; SCENES=faults breaks them (Linux, as root)
	@test -n "$(COMFYUI_DIR)" || { echo 'make test-household COMFYUI_DIR=DIR: DIR is a checkout of ComfyUI' >&2; exit 2; }
	node test/setup/gpus.mjs --comfyui '$(COMFYUI_DIR)' --keep '$(KEEP)' $(if $(HOLD),--hold) \
		$(if $(SECOND_VENV),--venv '$(SECOND_VENV)') $(if $(PACKS),--packs '$(PACKS)') --archive "$$($(MAKE) -s pack-archive PROGRAM='$(or $(PROGRAM),$(BIN)/distorch)' OUT='$(CACHE)/setup')" $(SCENES)

DAYS ?= 1-500
test-days: ## DAYS=1-500: a random day of a user and one of an operator for each seed, against a real coordinator
	$(GO) test ./cmd/internal/assemble -count=1 -timeout 2h -run '^Test(Operator)?Day$$' -days '$(DAYS)'

SEEDS ?= 1-300
chaos: $(BIN)/distorch-chaos ## SEEDS=1-300: a fault for each seed, in every phase of an image; continues where it stopped
	$(GO) run ./test/chaos -seeds '$(SEEDS)' $(CHAOSFLAGS)

# A distorch whose wall clock can be moved. Its version is always the same, so that
# the machine is measured once.
$(BIN)/distorch-chaos: # always asked, as above
	$(GO) build -tags chaosclock -ldflags '-s -w -checklinkname=0 -X main.stamp=$(RELEASE)+chaos' -o $@ ./cmd/distorch

test-windows: ## the Windows build under Wine, which it installs into STORE; WINDOWS_TESTS=short, go, torch, button, comfyui, archive, guest, packs, all or a list of packages
	sh test/windows/run.sh '$(STORE)' '$(or $(WINDOWS_TESTS),$(TESTS),all)' -p 4 -shuffle=$(SEED) -timeout=20m $(TESTFLAGS)

# WEED=FILE names a SeaweedFS program that is installed already.
WEED ?= $(CACHE)/seaweedfs/bin/weed
test-s3: $(BIN)/distorch $(WEED) ## the blob store and three coordinators against a real S3 server on loopback
	DISTORCH_BIN=$(CURDIR)/$(BIN)/distorch $(GO) run ./test/s3 -weed '$(WEED)' $(GO) test -tags s3 -count=1 -p 1 ./coordinator/farm/blobstore ./test/s3

$(CACHE)/seaweedfs/bin/weed:
	@command -v micromamba >/dev/null || { echo 'make test-s3 needs SeaweedFS: WEED=FILE names its program, or put micromamba on the PATH and it is installed' >&2; exit 2; }
	micromamba create -y -q -p $(CACHE)/seaweedfs -c conda-forge seaweedfs=4.18

# Kubernetes' own programs, and what tests it. KUBE_BIN=DIR names a folder that has the
# first: kube-apiserver, kube-controller-manager, kube-scheduler, kubectl, helm and
# etcd; for real nodes kubelet, kube-proxy, coredns, runc, containerd and the CNI plugins as well.
KUBE_BIN ?= $(CACHE)/kube/bin:$(CACHE)/kube/lib/cni
KUBE_TOOLS := $(addprefix $(CACHE)/bin/,kwok kubeconform helm-unittest)

# The upgrade test begins with the image and chart of the last release, built once.
# Its tree is unpacked inside this checkout, where git would report HEAD as its commit.
# COMMIT is therefore passed explicitly: otherwise both images would have the same tag.
KUBE_BEFORE ?= e9ab25c
BEFORE := $(CACHE)/kube/before-$(KUBE_BEFORE)

test-kube: kube-programs $(BEFORE)/distorch-chart.tgz ## the Helm chart on a real control plane and real kubelets (Linux, as root); KUBEFLAGS='-run WORD' for some tests
	@$(MAKE) --no-print-directory image SYSTEMS=linux/$$($(GO) env GOARCH)
	$(GO) run ./test/kube -programs '$(KUBE_BIN):$(CACHE)/bin' -before '$(BEFORE)' $(KUBEFLAGS)

$(BEFORE)/distorch-chart.tgz:
	@git cat-file -e '$(KUBE_BEFORE)^{commit}' || { echo 'this clone has no commit $(KUBE_BEFORE), from which an upgrade is tested: git fetch --unshallow, or KUBE_BEFORE=COMMIT names another' >&2; exit 2; }
	rm -rf $(BEFORE) && mkdir -p $(BEFORE)/tree
	git archive '$(KUBE_BEFORE)' | tar -x -C $(BEFORE)/tree
	$(MAKE) --no-print-directory -C $(BEFORE)/tree image CACHE=$(CACHE) COMMIT=$$(git rev-parse --short=12 '$(KUBE_BEFORE)^{commit}') SYSTEMS=linux/$$($(GO) env GOARCH)
	mv $(BEFORE)/tree/dist/distorch-image.tar $(BEFORE)/tree/dist/distorch-chart.tgz $(BEFORE) && rm -rf $(BEFORE)/tree

kube-programs: $(if $(filter file,$(origin KUBE_BIN)),$(CACHE)/kube/.done) $(KUBE_TOOLS)

$(CACHE)/kube/.done:
	@command -v micromamba >/dev/null || { echo 'make test-kube needs the programs of Kubernetes 1.34 or newer: KUBE_BIN=DIR names their folder, or put micromamba on the PATH and they are installed' >&2; exit 2; }
	micromamba create -y -q -p $(CACHE)/kube -c conda-forge kubernetes-server=1.34 kubernetes-client=1.34 kubernetes-node=1.34 kubernetes-helm=4 etcd coredns runc cni-plugins
	@command -v apt-get >/dev/null || { echo 'no apt-get to get containerd with: put containerd, containerd-shim-runc-v2 and ctr into $(CACHE)/kube/bin, then touch $@' >&2; exit 2; }
	cd $(CACHE)/kube && { apt-get download containerd || { apt-get update && apt-get download containerd; }; } && dpkg -x containerd_*.deb containerd && install containerd/usr/bin/* bin && rm -r containerd containerd_*.deb
	@touch $@

$(KUBE_TOOLS): tools/kube/go.mod tools/kube/go.sum
$(CACHE)/bin/kwok: PACKAGE := sigs.k8s.io/kwok/cmd/kwok
$(CACHE)/bin/kubeconform: PACKAGE := github.com/yannh/kubeconform/cmd/kubeconform
$(CACHE)/bin/helm-unittest: PACKAGE := github.com/helm-unittest/helm-unittest/cmd/helm-unittest
$(KUBE_TOOLS):
	$(GO) -C tools/kube build -ldflags '-s -w' -o $@ $(PACKAGE)
	@touch $@

# Its own environment has PyTorch from the one above and what the checkout's
# requirements.txt asks for (1 GB).
test-comfyui: $(BIN)/distorch provide-venv provide-comfyui-venv provide-page ## COMFYUI_DIR=DIR: the node pack in a real ComfyUI, compared with its own model
	@test -n "$(COMFYUI_DIR)" || { echo 'make test-comfyui COMFYUI_DIR=DIR: DIR is a checkout of ComfyUI' >&2; exit 2; }
	python3 -B comfyui/tests/real --comfyui "$(COMFYUI_DIR)" --distorch $(BIN)/distorch --venv "$$(readlink $(CACHE)/comfyui-venv)" --torch $(CACHE)/venv $(COMFYUIFLAGS)

UPDATE_CHECKS := Boundary Essentials Equality.test_deployed_by_the_node Farm.test_partitioned_workflow
test-comfyui-update: ## COMFYUI_DIR=DIR: a served queue, a shared step, a cancel, a split model and the endpoint, in a few minutes
	@$(MAKE) --no-print-directory test-comfyui COMFYUIFLAGS='$(COMFYUIFLAGS) $(UPDATE_CHECKS)'

test-comfyui-execution: ## COMFYUI_DIR=DIR: ComfyUI's own tests/execution against the endpoint with two workers
	@$(MAKE) --no-print-directory test-comfyui COMFYUIFLAGS='$(COMFYUIFLAGS) ExecutionTests'

FUZZTIME ?= 10s
fuzz: ## each fuzz target for FUZZTIME (10s), and properties with other draws than those of make test
	RAPID_SEED=$$(date +%s) RAPID_CHECKS=1000 $(GO) test -timeout 60m $$(grep -rl --include='*_test.go' pgregory.net/rapid . | xargs -n1 dirname | sort -u)
	@grep -rn --include='*_test.go' -o '^func Fuzz[A-Za-z0-9_]*' . | sed 's|^\(.*\)/[^/]*:[0-9]*:func \(.*\)$$|\1 \2|' | while read -r dir name; do \
		echo "fuzz $$dir $$name"; \
		$(GO) test -run '^$$' -fuzz "^$$name$$" -fuzzminimizetime 10x -fuzztime $(FUZZTIME) "$$dir" </dev/null || exit 1; \
	done

GOLDEN_CASES = $(call read-list,verify/golden_cases.txt)
test-golden: $(BIN)/distorch provide-venv ## GOLDEN=DIR: compare with tensors that ComfyUI's own classes made, on both engines
	@test -n "$(GOLDEN)" || { echo 'make test-golden GOLDEN=DIR: DIR holds the golden folders (flux, tables, ...)' >&2; exit 2; }
	@for c in $(GOLDEN_CASES); do test -e "$(GOLDEN)/$$c" || { echo "there is no $(GOLDEN)/$$c" >&2; exit 2; }; done
	./$(BIN)/distorch verify $(addprefix $(GOLDEN)/,$(GOLDEN_CASES)) $(VERIFYFLAGS)
	./$(BIN)/distorch verify --engine torch --python $(CACHE)/venv/bin/python --device cpu $(addprefix $(GOLDEN)/,$(GOLDEN_CASES))
	./$(BIN)/distorch verify --engine torch --python $(CACHE)/venv/bin/python --device cpu --stages 3 --stored $(addprefix $(GOLDEN)/,$(call read-list,verify/golden_split_cases.txt))

test-comfy-clients: $(BIN)/distorch $(CACHE)/comfy-clients/.done ## ComfyUI clients from npm and PyPI, unmodified, against the coordinator's ComfyUI API; comfy-cli on the node pack
	cd comfyui && $(CACHE)/comfy-clients/venv/bin/python -m comfy_cli --skip-prompt node validate
	$(GO) run ./test/comfyclients -distorch $(BIN)/distorch -dir $(CACHE)/comfy-clients

test-comfy-worker: $(BIN)/distorch $(CACHE)/comfy-clients/.done ## COMFYUI_URL=URL[,URL]: running ComfyUIs as workers behind the coordinator's ComfyUI API
	@test -n "$(COMFYUI_URL)" || { echo 'make test-comfy-worker COMFYUI_URL=URL: URL is that of a ComfyUI, such as http://127.0.0.1:8188' >&2; exit 2; }
	$(GO) run ./test/comfyclients -distorch $(BIN)/distorch -dir $(CACHE)/comfy-clients -worker "$(COMFYUI_URL)"

# No script of a package runs; Node.js 26 or newer is the machine's own.
$(CACHE)/comfy-clients/.done:
	@command -v npm >/dev/null || { echo 'make test-comfy-clients needs Node.js 26 with npm' >&2; exit 2; }
	mkdir -p $(CACHE)/comfy-clients
	npm install --prefix $(CACHE)/comfy-clients --no-audit --no-fund --ignore-scripts --save-exact \
		@saintno/comfyui-sdk@0.3.1 @stable-canvas/comfyui-client@1.5.9 comfy-ui-client@0.1.2 ws@8.23.4
	python3 -m venv $(CACHE)/comfy-clients/venv
	$(CACHE)/comfy-clients/venv/bin/pip install --disable-pip-version-check --quiet websocket-client==1.9.2 comfy-cli==1.34.0
	@touch $@

PAGE_TESTS ?= $(or $(TESTS),all)
test-page: $(BIN)/distorch site chromium ## the dashboard and the hardware guide in Chromium, on real clusters
	PAGE_TESTS=$(PAGE_TESTS) DISTORCH_BIN=$(CURDIR)/$(BIN)/distorch node --test --test-reporter=spec --test-concurrency=2 test/page/*.test.mjs

# CHROMIUM=PATH names another browser. Without one, Debian's package is installed where that is possible.
# apt-get update fails if any source is unreachable, so only the installation decides.
chromium: provide-page
	@test -n "$$CHROMIUM" || { command -v chromium || command -v chromium-browser || command -v google-chrome; } >/dev/null || \
		{ test "$$(id -u)" = 0 && { apt-get update -qq; DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 install -qq -y --no-install-recommends chromium fonts-noto-core; }; } || \
		{ echo 'the tests of the page need Chromium: install it, or set CHROMIUM to its path' >&2; exit 2; }

bench-venv: python-packages
python-packages: provide-venv ## install PyTorch and the other Python packages of tests and benchmarks (5.4 GB)

PROVIDED := $(addprefix provide-,venv $(USER_PYTHONS:%=venv-%) comfyui-venv python-lint go-lint actionlint page)
.PHONY: $(PROVIDED)
$(PROVIDED):
	@GO='$(GO)' sh tools/provide.sh '$(STORE)' $(@:provide-%=%)

## Lint

# cgo's cached output names its source by an absolute path, which the linter opens. This flag has no other
# effect than to give each checkout its own entry in the build cache.
UCX_PER_CHECKOUT = -gcflags=./transport/ucx=-D=$(firstword $(shell pwd | cksum))

lint-linux: provide-go-lint lint-python lint-page
	$(LINT) run ./...

lint: lint-linux lint-workflows ## golangci-lint, ruff, mypy, tsc, Biome, actionlint, and no function that nothing calls; the first time builds it (two minutes)
	@if command -v $$($(GO) env CC) >/dev/null; then echo 'with cgo:'; CGO_ENABLED=1 $(LINT) run ./agent/device/...; fi
	@if pkg-config --exists ucx; then echo 'with UCX:'; CGO_ENABLED=1 GOFLAGS='$(GOFLAGS) $(UCX_PER_CHECKOUT)' $(LINT) run --build-tags ucx ./transport ./transport/ucx; fi
	GO='$(GO)' sh tools/lint/othersystems.sh $(LINT) $(CROSS)
	cd tools && $(LINT) run --config ../.golangci.yml ./...
	@$(GO) -C tools build -o $(CACHE)/bin/deadcode golang.org/x/tools/cmd/deadcode
	sh tools/lint/deadcode.sh $(CACHE)/bin/deadcode

# Files that are older than these checks are exempt. internal/house lets the lists in tools/lint only shrink.
list-python = $(filter-out $(shell cat tools/lint/python-exempt.txt),$(shell git ls-files --cached --others --exclude-standard '*.py' $1))
CHECKED_PYTHON = $(call list-python)
# Tests and their helpers need no types. type_mistakes.py tests mypy's own configuration.
TEST_FOLDERS := test */tests */testdata */torchtest
TYPED_PYTHON = $(call list-python,$(TEST_FOLDERS:%=':!%/*')) comfyui/tests/type_mistakes.py
PYLINT := $(CACHE)/python-lint

# mypy's cache is valid in every checkout, because PyTorch has its path in STORE and all other paths are relative.
lint-python: provide-python-lint provide-venv ## ruff on Python files and their tests, mypy on the source alone
	$(PYLINT)/bin/ruff check --no-cache --config tools/lint/ruff.toml $(CHECKED_PYTHON)
	$(PYLINT)/bin/python -B comfyui/tests/signatures.py stubs .cache/stubs
	$(call lock,mypy) "$$(readlink $(PYLINT))/bin/python" -m mypy --python-executable "$$(readlink $(CACHE)/venv)/bin/python" \
		--cache-dir $(PYLINT)/mypy-torch-cache --config-file tools/lint/mypy.ini $(TYPED_PYTHON)

PAGE_TOOLS := $(CACHE)/page/node_modules/.bin

lint-page: provide-page ## Biome on JavaScript, TypeScript, CSS and their tests, tsc on the source alone (needs Node.js)
	$(PAGE_TOOLS)/tsc -p internal/page
	$(PAGE_TOOLS)/tsc -p comfyui/tests/types
	$(PAGE_TOOLS)/biome check --error-on-warnings

# shellcheck and pyflakes are off, because they are not pinned.
lint-workflows: provide-actionlint ## actionlint on the hosted workflows
	$(CACHE)/actionlint/actionlint -shellcheck= -pyflakes= .github/workflows/*.yml

lint-fix: provide-go-lint provide-page ## let golangci-lint and Biome format and fix what they can
	$(PAGE_TOOLS)/biome check --write
	$(LINT) run --fix ./...

cross: ## compile and vet for the systems that are built but not run
	@for t in $(CROSS); do \
		echo "cross $$t"; \
		GOOS=$${t%/*} GOARCH=$${t#*/} $(GO) build ./... || exit 1; \
		GOOS=$${t%/*} GOARCH=$${t#*/} $(GO) vet ./... || exit 1; \
	done

## Measure

# BENCHFLAGS is not expanded, so that a regular expression keeps its dollar sign.
bench: $(BIN)/distorch ## the CPU engine and the transport against their peers, and a failover; records the figures in bench/figures.toml
	$(GO) run ./bench -page $(value BENCHFLAGS)

bench-evening: $(BIN)/distorch ## COMFYUI_DIR=DIR: models of the published sizes on one to four PCs (Linux, as root; uses the Python of test-comfyui)
	venv="$$(readlink -f $(CACHE)/comfyui-venv)"; if [ -d "$$venv/bytecode" ]; then export PYTHONPYCACHEPREFIX="$$venv/bytecode"; fi; \
		$(GO) run ./bench evening -page -comfyui '$(COMFYUI_DIR)' -python "$$venv/bin/python" $(value BENCHFLAGS)

bench-start: $(BIN)/distorch ## three machines from nothing to a cluster, and back after a power cut
	$(GO) run ./bench start -page $(value BENCHFLAGS)

bench-recovery: $(BIN)/distorch ## what a lost machine costs, and what watching for one does (Linux, as root; half an hour)
	$(GO) run ./bench recovery -page $(value BENCHFLAGS)

bench-quality: $(BIN)/distorch ## errors of the coded state and the step-parallel sampler (downloads models; uses the Python of test-comfyui)
	$(GO) run ./bench quality -page -python $(CACHE)/comfyui-venv/bin/python $(value BENCHFLAGS)

## Generate

proto: ## generate the Go code of proto/
	$(GO) -C tools run ./protogen

generate: ## generate the assembly of the kernels, and the web page's types and bundle
	$(GO) generate ./agent/... ./internal/page

toolchain-pins: ## pin the Go toolchain of go.mod for the tab's button Set up distorch (downloads it for each system)
	$(GO) -C tools run ./toolchainpins $(SYSTEMS)

screenshots: $(BIN)/distorch chromium ## the dashboard's images in docs/img, from a real cluster with simulated GPUs
	node test/page/screenshots.mjs

stream-gif: $(BIN)/distorch ## the animation docs/img/stream.gif, from the streaming demo on two agents
	./$(BIN)/distorch quickstart --stream --out docs/img </dev/null

check-generated: ## fail if generating again changes what generated code there is
	@mkdir -p $(CACHE)
	@$(GENERATED) | xargs cksum > $(CACHE)/generated.before
	@$(MAKE) --no-print-directory proto generate
	@$(GENERATED) | xargs cksum > $(CACHE)/generated.after
	@diff $(CACHE)/generated.before $(CACHE)/generated.after || \
	{ echo 'generated code was not up to date; it is now: commit it' >&2; exit 1; }
	$(GO) -C tools test -count=1 ./pagegen
