# Every ban says why. Run with `make lint`; the version is pinned in tools/lint.
version: "2"
linters:
  default: none
  enable: [depguard, errcheck, errorlint, forbidigo, funlen, gochecknoinits, govet, ineffassign, misspell, modernize, nilnesserr, noctx, promlinter, revive, sloglint, staticcheck, unconvert, unparam, unused, usetesting]
  settings:
    depguard:
      rules:
        pure-core:
          files: ["**/placement/**", "**/coordinator/reconcile/**", "**/coordinator/runcore/**", "**/promptcore/**", "**/agent/stagecore/**", "**/model/graph/**", "**/model/arch/**", "**/model/numeric/**", "!$test"]
          deny:
            - {pkg: "os$", desc: "pure core does no I/O"}
            - {pkg: "net", desc: "pure core does no I/O"}
            - {pkg: "context$", desc: "budget in steps, not deadlines"}
            - {pkg: "log", desc: "return reasons, do not log"}
            - {pkg: "math/rand", desc: "same input, same bytes: no randomness without a passed source"}
        no-wire-in-the-solver:
          files: ["**/placement/**", "**/coordinator/reconcile/**", "**/coordinator/runcore/**", "**/promptcore/**", "**/agent/stagecore/**", "!**/placement/planner/workload.go", "!$test"] # that file memoises a constant
          deny:
            - {pkg: "google.golang.org", desc: "no wire types in the solver; the coordinator converts"}
            - {pkg: "github.com/distorch/distorch/proto", desc: "no wire types in the solver; the coordinator converts"}
            - {pkg: "sync", desc: "pure core is single-threaded"}
        etcd-only-in-store:
          files: ["!**/store/**"]
          deny: [{pkg: "go.etcd.io/etcd", desc: "typed keys and transactions live in store"}]
        memberlist-only-in-gossip:
          files: ["!**/transport/gossip/**"]
          deny: [{pkg: "github.com/hashicorp/memberlist", desc: "one adapter"}]
        nvml-only-in-device:
          files: ["!**/agent/device/**"]
          deny: [{pkg: "github.com/NVIDIA/go-nvml", desc: "one adapter, cgo"}]
        viper-only-in-config:
          files: ["!**/cmd/internal/config/**"]
          deny: [{pkg: "github.com/spf13/viper", desc: "components take a plain Config struct"}]
        commands-only-in-cmd:
          files: ["!**/cmd/**", "!**/bench/**"]
          deny: [{pkg: "github.com/spf13", desc: "components take a plain Config struct"}]
        one-of-each:
          deny:
            - {pkg: "log$", desc: "log/slog is what the whole program logs with"}
            - {pkg: "math/rand$", desc: "math/rand/v2 with a passed source"}
            - {pkg: "io/ioutil", desc: "deprecated since Go 1.16"}
            - {pkg: "github.com/pkg/errors", desc: "fmt.Errorf with %w"}
            - {pkg: "github.com/stretchr/testify", desc: "cmp.Diff and plain ifs say what differs"}
            - {pkg: "encoding/gob", desc: "wire formats are protobuf and safetensors; nothing that decodes types of the sender's choice"}
            - {pkg: "plugin", desc: "no code is loaded at run time"}
    forbidigo:
      analyze-types: true
      forbid:
        - {pattern: '^time\.(Now|Since|Until|After|AfterFunc|Sleep|Tick|NewTimer|NewTicker)$', msg: "pure core: time is an input"}
        - {pattern: '^rand\.(Int|IntN|Float64|Perm|Shuffle|N|Uint64)$', pkg: '^math/rand(/v2)?$', msg: "pass a seeded source"}
        - {pattern: '^(fmt\.Print(|f|ln)|print|println)$', msg: "components log; only commands write to the terminal"}
        - {pattern: '^os\.Exit$', msg: "return an error; only main ends the process"}
    funlen: {lines: 100, statements: 60}
    revive:
      rules:
        - {name: blank-imports}
        - {name: context-as-argument}
        - {name: context-keys-type}
        - {name: error-naming}
        - {name: error-return}
        - {name: error-strings}
        - {name: errorf}
        - {name: exported, arguments: [disableStutteringCheck]}
        - {name: package-comments}
        - {name: range}
        - {name: receiver-naming}
        - {name: superfluous-else}
        - {name: unreachable-code}
    sloglint: {static-msg: true, msg-style: lowercased, key-naming-case: snake, no-global: all, no-mixed-args: true}
    staticcheck:
      # ST1000 and ST1020-22 are revive's package-comments and exported. QF are
      # suggestions of taste.
      checks: [all, -ST1000, -ST1003, -ST1020, -ST1021, -ST1022, "-QF*"]
      dot-import-whitelist: [github.com/mmcloughlin/avo/build, github.com/mmcloughlin/avo/operand]
  exclusions:
    generated: strict
    presets: [std-error-handling] # a failed Close of what was only read loses nothing
    rules:
      # Time is an input where decisions are made; elsewhere it may be asked.
      - {path-except: '^(placement|model|coordinator/reconcile|coordinator/runcore|coordinator/comfy/internal/promptcore|agent/stagecore)/', linters: [forbidigo], text: "pure core: time"}
      - {path: '^(cmd|bench|test|tools|kernelgen|protogen|packaging)/', linters: [forbidigo], text: "components log|only main ends"}
      - {path: '_test\.go$', linters: [errcheck, funlen, forbidigo, noctx, unparam]}
      # A literal may name its embedded struct, which shows where the fields belong.
      - {linters: [modernize], text: "^embedlit"}
      # Generators are long lists of instructions.
      - {path: '^(tools|kernelgen|protogen)/', linters: [funlen]}
formatters:
  enable: [gofmt, goimports]
