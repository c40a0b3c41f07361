// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package config loads and validates the configuration of every distorch command.
// Flags override environment variables, which override the file, which overrides
// the defaults.
//
// Only the commands import it, and it is the only importer of viper. Components
// take plain structs of their own.
//
// A key is a field of Config. Its name is the path of mapstructure tags, and its
// default is the field's value in Default. Its environment variable is DISTORCH_
// and the name in capitals, with underscores for dots. The comment above the field
// is its description in docs/reference/configuration.md. Secrets are given as file
// paths.
package config

import "time"

// Config is the complete configuration of a distorch process.
type Config struct {
	// Folder for this machine's identity, etcd's data and caches.
	DataDir string `mapstructure:"data_dir"`
	// IP address, host name or network interface at which other machines reach this one.
	// It applies to every port that has no address of its own.
	Address     string      `mapstructure:"address"`
	Log         Log         `mapstructure:"log"`
	Coordinator Coordinator `mapstructure:"coordinator"`
	Comfy       Comfy       `mapstructure:"comfy"`
	Page        Page        `mapstructure:"page"`
	Agent       Agent       `mapstructure:"agent"`
	Models      Models      `mapstructure:"models"`
	Uploads     Uploads     `mapstructure:"uploads"`
	Transport   Transport   `mapstructure:"transport"`
	Client      Client      `mapstructure:"client"`
	Health      Health      `mapstructure:"health"`
	Kubernetes  Kubernetes  `mapstructure:"kubernetes"`
	// How long a machine has to hand over its work after SIGTERM. With 0 it stops at once.
	StopWithin time.Duration `mapstructure:"stop_within"`
	// Prevent sleep while this machine runs, loads or copies a model.
	KeepAwake bool `mapstructure:"keep_awake"`

	origins      map[string]Origin
	missingUnits []MissingUnit
}

// Log configures logging.
type Log struct {
	// Lowest level to log: debug, info, warn or error.
	Level string `mapstructure:"level"`
	// Log format: text or json.
	Format string `mapstructure:"format"`
}

// Coordinator configures the commands `up` and `coordinator`.
type Coordinator struct {
	// Address of the coordinator's port.
	Listen string `mapstructure:"listen"`
	// Addresses at which others reach the coordinator. They are written into tokens. If
	// empty, the listening address is used.
	Advertise []string `mapstructure:"advertise"`
	// How long an unresponsive node stays registered. Agents read this key too. Among
	// several coordinators, an unresponsive leader keeps the lead for 5 s.
	LeaseTTL time.Duration `mapstructure:"lease_ttl"`
	// How long an unused model of a client, such as ComfyUI, stays on the GPUs. With 0 it stays
	// until its memory is needed.
	IdleModelTimeout time.Duration `mapstructure:"idle_model_timeout"`
	// Do not announce the coordinator by multicast DNS. Otherwise a coordinator with an
	// `address` announces itself, so that agents and ComfyUI find it. An agent with this key
	// does not search.
	NoMDNS bool `mapstructure:"no_mdns"`
	// File with a token that makes this machine an additional coordinator of a cluster.
	JoinFile string `mapstructure:"join_file"`
	// Folder with the certificate authority (CA) for the cluster: `ca.crt` and `ca.key`,
	// or `tls.crt` and `tls.key` as in a mounted Secret. If empty, the coordinator creates
	// a CA.
	CADir string `mapstructure:"ca_dir"`
	Etcd  Etcd   `mapstructure:"etcd"`
}

// Uploads configures the storage of the weights that clients upload.
type Uploads struct {
	// Disk space in `data_dir` for uploaded weights, on a coordinator and on each agent. The least
	// recently used files are evicted, also to keep 2 GiB of the disk free.
	Storage Bytes `mapstructure:"storage"`
	// Size limit of the weights that one client uploads at a time, such as a model with its adapters.
	// It applies to each part of a workflow separately: a MODEL, a CLIP and a VAE may each have this size.
	ClientQuota Bytes `mapstructure:"client_quota"`
}

// Comfy configures the ComfyUI-compatible API of the coordinator.
type Comfy struct {
	// Address of the ComfyUI remote worker endpoint. If empty, it is off.
	Listen string `mapstructure:"listen"`
	// Networks, such as 192.168.1.0/24, that may use the API in addition to this host. The
	// API has no authentication.
	Allow []string `mapstructure:"allow"`
	// Origins of other web pages that may use the API. `*` allows any.
	Origins []string `mapstructure:"origins"`
	// Disk space for stored images and videos. The least recently used files are evicted.
	Storage Bytes `mapstructure:"storage"`
	// Results that a full `comfy.storage` may evict. With `downloaded`, the queue waits until
	// clients have downloaded enough. With `any`, it never waits, and results can be lost.
	Evict string `mapstructure:"evict"`
	// Size limit of one upload. Raise `--max-upload-size` of the ComfyUI workers to match.
	MaxUploadSize Bytes `mapstructure:"max_upload_size"`
	// Precision of the models that run on the cluster in place of a stock loader: comfyui,
	// exact or fastest.
	Precision string `mapstructure:"precision"`
	// Order of the queue. `number` is ComfyUI's order. With `fair`, clients take turns.
	Order string `mapstructure:"order"`
	// Weights for the order `fair`, such as `render=3`. A client is a token's name, else an
	// address. Other clients have the weight 1.
	Weights []string `mapstructure:"weights"`
	// Name of the machine or pod whose coordinator serves the API, when several have the
	// same settings. If empty, or with `comfy.s3`, each serves it.
	Host  string `mapstructure:"host"`
	Scale Scale  `mapstructure:"scale"`
	S3    S3     `mapstructure:"s3"`
}

// S3 configures a shared blob store for the prompts and files of the ComfyUI API.
type S3 struct {
	// Existing bucket for prompts, history, uploads and results, so that any coordinator can
	// serve the API. If empty, they are stored in the data directory.
	Bucket string `mapstructure:"bucket"`
	// URL of the S3-compatible service, such as `https://s3.eu-west-1.amazonaws.com`.
	Endpoint string `mapstructure:"endpoint"`
	// Folder in the bucket. Each cluster uses a subfolder of its own.
	Prefix string `mapstructure:"prefix"`
	// Region of the bucket. If empty, `AWS_REGION` is used, or the service is asked.
	Region string `mapstructure:"region"`
	// File with the access key ID. If empty, `AWS_ACCESS_KEY_ID` is used.
	AccessKeyFile string `mapstructure:"access_key_file"`
	// File with the secret key. If empty, `AWS_SECRET_ACCESS_KEY` is used.
	SecretKeyFile string `mapstructure:"secret_key_file"`
	// File with the service's certificate authority. If empty, the system's are trusted.
	CAFile string `mapstructure:"ca_file"`
	// How long a request may make no progress.
	Timeout time.Duration `mapstructure:"timeout"`
}

// Page configures how browsers reach the dashboard, besides `distorch open` on loopback.
type Page struct {
	// Addresses at which an Ingress or proxy serves the dashboard, such as
	// `https://distorch.example.com`. Other hosts and origins are refused.
	Origins []string `mapstructure:"origins"`
	// Address of a watch-only dashboard for phones (plain HTTP). If empty, the port is off.
	Listen string `mapstructure:"listen"`
}

// Scale configures autoscaling of ComfyUI workers on Kubernetes by queue length.
type Scale struct {
	// StatefulSet whose pods are the ComfyUI workers. It needs a headless Service of the
	// same name. If empty, nothing is scaled.
	StatefulSet string `mapstructure:"statefulset"`
	// Minimum number of workers.
	Min int `mapstructure:"min"`
	// Maximum number of workers.
	Max int `mapstructure:"max"`
	// Queued prompts per worker.
	Prompts int `mapstructure:"prompts"`
	// How long an idle worker is kept.
	Idle time.Duration `mapstructure:"idle"`
}

// Etcd configures the store of the cluster's state. Without endpoints, the
// coordinator embeds an etcd.
type Etcd struct {
	// URLs of an external etcd. Only coordinators connect to it.
	Endpoints []string `mapstructure:"endpoints"`
	// Prefix of every key in a shared external etcd, such as `/team-a`.
	Prefix string `mapstructure:"prefix"`
	// Address at which agents reach etcd: the embedded one, or an external one through the
	// coordinator.
	ClientListen string `mapstructure:"client_listen"`
	// Address at which the embedded etcds of other coordinators reach this one. The port
	// stays closed while there are none.
	PeerListen string `mapstructure:"peer_listen"`
	// Addresses at which others reach the embedded etcd. If empty, the coordinator's hosts
	// are used.
	Advertise []string `mapstructure:"advertise"`
	// CA certificate of an external etcd, if it differs from the cluster's.
	CAFile string `mapstructure:"ca_file"`
	// The coordinator's client certificate for an external etcd.
	CertFile string `mapstructure:"cert_file"`
	// Private key of `cert_file`.
	KeyFile string `mapstructure:"key_file"`
	// Maximum size of the embedded etcd's database, from 16MiB to 8GiB. Old revisions are
	// compacted when it is reached, so only current state can fill it.
	Quota Bytes `mapstructure:"quota"`
}

// Agent configures the command `agent`, and the agent inside `up`.
type Agent struct {
	// Name of this node. If empty, the host name is used.
	Name string `mapstructure:"name"`
	// Address of the agent's port.
	Listen string `mapstructure:"listen"`
	// The host:port at which other nodes reach this one, if it differs from the listening
	// address.
	Advertise string `mapstructure:"advertise"`
	// File with a join token.
	JoinFile string `mapstructure:"join_file"`
	// RAM for the agent: 96 MB for the process and the rest for models. With 0 it uses 90
	// % of the free RAM, and a node with a GPU follows that amount while it runs.
	Memory Bytes `mapstructure:"memory"`
	// Part of `agent.memory` to keep free. No guest child runs while less RAM is free.
	Reserve Bytes `mapstructure:"reserve"`
	// Part of `agent.memory` that may hold offloaded blocks of other nodes, such as 8GB,
	// or `none`. If empty, all memory that this node's own stages leave free.
	Donate string `mapstructure:"donate"`
	// Number of compute threads. With 0, the cores are divided among the agents on this
	// host.
	Threads int `mapstructure:"threads"`
	// CPU instruction set: avx512bf16, avx512, avx2 or generic. If empty, the best one is
	// used.
	CPUISA string `mapstructure:"cpu_isa"`
	// Compute engine: `native` (CPU only), `torch` (PyTorch on GPUs and the CPU), or
	// `auto` (native on the CPU, PyTorch on GPUs).
	Engine string `mapstructure:"engine"`
	Torch  Torch  `mapstructure:"torch"`
	// Labels as key=value, which `nodes -o json` shows. `rack` and `zone` give the node's
	// location, and plans count the slower links between locations. Pods inherit
	// `topology.kubernetes.io/zone` from their machine. Nodes with the same `island` may
	// use tensor parallelism together when that is faster.
	Labels []string `mapstructure:"labels"`
	// Limits for devices, such as `{name: cuda:0, memory: 8GB, reserve: 1GB}` or `{name:
	// cuda:1, off: true}`, and simulated devices, such as `{name: sim:0, memory: 2GiB,
	// h2d: 4GB/s}`.
	Devices []Device `mapstructure:"devices"`
	// Port of this machine's ComfyUI, such as 8188, to register as a worker of the ComfyUI API.
	// `IP:PORT` also names this machine's address. If empty, none is registered.
	ComfyWorker string `mapstructure:"comfy_worker"`
	// A ComfyUI on this PC is a client of the cluster. The node then never pauses by itself, and opens
	// its GPUs only to measure or compute. Without this key, the node learns that when the client
	// connects. `distorch setup` sets it on the first PC.
	BesideClient bool `mapstructure:"beside_client"`
	// Keep `work-status.json` in `data_dir`, from which the setup manager shows what the GPUs do.
	RecordWork bool `mapstructure:"record_work"`
	// Pause this node while a game or its own ComfyUI uses a GPU. A PC whose ComfyUI is a client or
	// a worker of the cluster never pauses by itself.
	AutoPause bool `mapstructure:"auto_pause"`
	// Port of the ComfyUI whose prompts pause this node. With 0 it is 8188 or 8000, if
	// `models.comfyui` is set or found.
	AutoPauseComfyPort int `mapstructure:"auto_pause_comfy_port"`
	// Ask that ComfyUI to unload its models when it is idle and the cluster needs the GPU's memory.
	// A client or a worker of the cluster is never asked.
	UnloadComfyUI bool       `mapstructure:"unload_comfyui"`
	DirectJobs    DirectJobs `mapstructure:"direct_jobs"`
}

// DirectJobs configures the jobs that other PCs run with this PC's ComfyUI.
type DirectJobs struct {
	// Program and arguments that start a guest child, which runs jobs with this PC's ComfyUI. In a
	// variable, it may be a JSON array. If empty, none runs. `distorch setup` sets it on a sharing PC.
	Command []string `mapstructure:"command"`
	// Release of ComfyUI, such as 0.50.0, that runs jobs instead of `command`. If it is missing, the agent
	// installs it with PyTorch in ~/distorch-python before it starts. "Install ComfyUI" sets it.
	ComfyUI string `mapstructure:"comfyui"`
	// Node packs for that ComfyUI, each as `https://HOST/OWNER/REPOSITORY@COMMIT` or as the Registry's
	// `ID@VERSION#DIGEST`. A git submodule follows its pack as `;FOLDER=https://HOST/OWNER/REPOSITORY@COMMIT`.
	// Jobs may use their nodes. A pack can run any code here. "Add node packs" sets it.
	Packs []string `mapstructure:"packs"`
	// Names of the clients that may send jobs to this node. If empty, the node takes no queued prompts.
	// The button "Allow ComfyUI jobs" sets it.
	Clients []string `mapstructure:"clients"`
	// Let those clients' jobs use the nodes of all installed packs, and compilers. Anyone who can use their
	// ComfyUI may then be able to run any code here, and read your files. "Allow all installed nodes" sets it.
	AllNodes bool `mapstructure:"all_nodes"`
}

// Torch configures the PyTorch engine.
type Torch struct {
	// The Python whose PyTorch is used. If empty, that of a ComfyUI or the one on PATH.
	Python string `mapstructure:"python"`
	// Folder of a ComfyUI whose Python is used. If empty, `models.comfyui`, or a ComfyUI
	// that is found through `models.dirs`.
	ComfyUI string `mapstructure:"comfyui"`
	// Attention kernel on GPUs: flash, efficient, cudnn, math, or auto for the fastest. It
	// is part of the numerics class.
	Attention string `mapstructure:"attention"`
	// Fused kernels that pass their trial even if they are slower, such as `norm=kitchen`,
	// or `all`.
	ForceKernels []string `mapstructure:"force_kernels"`
	// Fused kernels that are neither tried nor used, such as `attention=int8`, or `all`.
	ExcludeKernels []string `mapstructure:"exclude_kernels"`
	// RAM that may be pinned for fast copies to GPUs, such as 8GB, or `none`. If empty, 40 %
	// of the RAM on Windows, 25 % under WSL, and no limit elsewhere.
	PinnedMemory string `mapstructure:"pinned_memory"`
	// Worker processes: `single`, `per-gpu` (one for each NVIDIA GPU), or `auto` (`per-gpu`
	// on Windows and with `agent.beside_client`).
	Workers string `mapstructure:"workers"`
}

// Models configures where checkpoints are found and cached.
type Models struct {
	// Folders with checkpoints.
	Dirs []string `mapstructure:"dirs"`
	// Folder of a ComfyUI whose models and Python are used. If it, `models.dirs` and `models.list` are
	// not set, your ComfyUI is searched for. Setting it to an empty value prevents that.
	ComfyUI string `mapstructure:"comfyui"`
	// Files in the format of `extra_model_paths.yaml` that name further folders. If empty, those that
	// Comfy Desktop keeps for `models.comfyui`.
	PathFiles []string `mapstructure:"path_files"`
	// Disk space for weights that were copied from other nodes. A tenth of
	// the free space always stays free. With 0, nothing is cached.
	Cache Bytes `mapstructure:"cache"`
	// Folder for these copies. It is never created, so nothing is written while its drive is missing.
	// Empty means `weights` in `data_dir`.
	CacheDir string `mapstructure:"cache_dir"`
	// Disk space that copies leave free, but at most a tenth of the disk. Unless it is 0, idle copies are also
	// deleted when other programs need that space, and when their original file was replaced.
	CacheKeepFree Bytes `mapstructure:"cache_keep_free"`
	// Copy the models that ComfyUI uses to this node in the background, if it could help with them.
	// With false, the node downloads weights only when it loads them.
	BackgroundCopies bool `mapstructure:"background_copies"`
	// File that lists models by URL. This node downloads them before they are deployed.
	List string `mapstructure:"list"`
	// Folder for the downloads of `models.list`. If empty, `fetched` in `data_dir`.
	Fetched string `mapstructure:"fetched"`
}

// Transport tunes the connections between nodes.
type Transport struct {
	// Timeout of a TLS handshake.
	HandshakeTimeout time.Duration `mapstructure:"handshake_timeout"`
	// How long a broken connection is dialled again. An unanswered attempt is joined by a
	// second one after 250 ms and a third after 500 ms, so one lost packet does not use up
	// this time.
	RedialFor time.Duration `mapstructure:"redial_for"`
	// A stage with work in flight counts as lost when it is unresponsive for this long.
	SilenceLimit time.Duration `mapstructure:"silence_limit"`
	// Send activations and weights unencrypted between nodes that both set this, by RDMA
	// if both have it. This is two to three times as fast. Use it only on a trusted
	// network.
	ClearPayloads bool `mapstructure:"clear_payloads"`
}

// Client configures the commands that call a coordinator.
type Client struct {
	// Address of the coordinator. If it is not set, the addresses in the data directory
	// are tried first. An agent tries it when it has lost its cluster.
	Coordinator string `mapstructure:"coordinator"`
	// Timeout of one call to the coordinator, except for calls that run a model.
	Timeout time.Duration `mapstructure:"timeout"`
}

// Health configures the health and metrics port of `up`, `coordinator` and `agent`.
type Health struct {
	// Address of `/healthz`, `/readyz` and `/metrics` (plain HTTP). If the default port is
	// taken, a free one is used. If empty, the port is off.
	Listen string `mapstructure:"listen"`
}

// Kubernetes configures processes that run in pods.
type Kubernetes struct {
	// Join the cluster at `client.coordinator` with the pod's service account.
	Join bool `mapstructure:"join"`
	// The service account's token, projected for the audience `distorch`.
	TokenFile string `mapstructure:"token_file"`
	// Certificate of the cluster's CA. A pod sends its token only to a server that this CA
	// signed.
	CAFile string `mapstructure:"ca_file"`
	// Service accounts whose pods may join without a token, with their roles:
	// `agent=NAMESPACE/NAME`, `operator=...` or `coordinator=...`.
	Accounts []string `mapstructure:"accounts"`
	// The host:port of every coordinator of a StatefulSet. The first one creates the
	// cluster.
	Coordinators []string `mapstructure:"coordinators"`
	// ConfigMap in which coordinators record that there are several of them.
	ConfigMap string `mapstructure:"config_map"`
	// URL of the Kubernetes API server. If empty, it is read from the pod's environment.
	API string `mapstructure:"api"`
	// Folder with the credentials of a coordinator for the API server: `token`, `ca.crt`
	// and `namespace`.
	AccountDir string `mapstructure:"account_dir"`
}

// Default is the configuration without flags, environment and file.
func Default() Config {
	return Config{
		DataDir: currentEnvironment().dataDir(),
		Log:     Log{Level: "info", Format: "text"},
		Coordinator: Coordinator{
			Listen:   "127.0.0.1:7801",
			LeaseTTL: 20 * time.Second, IdleModelTimeout: 10 * time.Minute,
			Etcd: Etcd{ClientListen: "127.0.0.1:7802", PeerListen: "127.0.0.1:7804", Quota: 512 << 20},
		},
		Comfy:   Comfy{Precision: "exact", Order: "number", Evict: "downloaded", Storage: 20_000_000_000, MaxUploadSize: 100 << 20, S3: S3{Timeout: 15 * time.Second}, Scale: Scale{Max: 1, Prompts: 4, Idle: 10 * time.Minute}},
		Agent:   Agent{Listen: "127.0.0.1:7800", Engine: "auto", AutoPause: true, UnloadComfyUI: true, Torch: Torch{Attention: "auto", Workers: "auto"}},
		Models:  Models{Cache: 64_000_000_000, BackgroundCopies: true},
		Uploads: Uploads{Storage: 100_000_000_000, ClientQuota: 64_000_000_000},
		Transport: Transport{
			HandshakeTimeout: 10 * time.Second,
			RedialFor:        time.Second,
			SilenceLimit:     2 * time.Second,
		},
		Client: Client{Coordinator: "127.0.0.1:7801", Timeout: 10 * time.Second},
		Health: Health{Listen: "127.0.0.1:7803"},
		Kubernetes: Kubernetes{
			TokenFile: "/var/run/secrets/distorch/token", CAFile: "/var/run/secrets/distorch/ca.crt",
			AccountDir: "/var/run/secrets/kubernetes.io/serviceaccount",
		},
		// Less than Kubernetes gives a pod unless it is told otherwise.
		StopWithin: 25 * time.Second,
		KeepAwake:  true,
	}
}
