// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package flow is the pure core of the setup manager. It derives the screen from
// the facts about a PC, and so decides which actions are valid. It does no I/O,
// and only package setup imports it.
package flow

import "github.com/distorch/distorch/cmd/internal/setup/screen"

// Role is a PC's part in its cluster. It is empty before the first click.
type Role string

// The roles.
const (
	First  Role = "first"  // runs `up`
	Second Role = "second" // runs `agent`
)

// The ids of the actions. Match, Differ, JoinFound, RemovePC and ConfirmRemovePC are followed by a colon and an argument.
const (
	AddPC         = "add-pc"
	ShareGPU      = "share-gpu"
	UseGPUs       = "use-gpus"
	JoinFound     = "join"
	JoinTyped     = "join-address"
	ShowDigits    = "show-digits"
	Match         = "match"
	Differ        = "differ"
	Cancel        = "cancel"
	Retry         = "retry"
	KeepCluster   = "keep-cluster"
	LeaveAndAdd   = "leave-and-add"
	LeaveAndShare = "leave-and-share"
	LeaveAndUse   = "leave-and-use-gpus"
	Pause         = "pause"
	Resume        = "resume"
	Autostart     = "autostart"
	AllowFirewall = "allow-firewall"
	InstallTorch  = "install-pytorch"
	Remove        = "remove"
	ConfirmRemove = "confirm-remove"

	AllowJobs   = "allow-jobs"
	DeclineJobs = "decline-jobs"

	AllowAllNodes   = "allow-all-nodes"
	DeclineAllNodes = "decline-all-nodes"

	RemovePC        = "remove-pc"
	ConfirmRemovePC = "confirm-remove-pc"
)

// Step is the position in an operation that the user has started.
type Step int

// The steps.
const (
	Idle             Step = iota
	Preparing             // a short operation that cannot be cancelled
	HandingOver           // the manager in another process does not answer
	Opening               // the invitation waits for the coordinator
	Inviting              // the invitation is open
	Searching             // for invitations
	Connecting            // to an inviting PC
	Comparing             // the digits
	Confirmed             // on this PC
	AskingToLeave         // the PC's present cluster
	AskingToRemovePC      // the PC named by Dialog.Peer
	AskingToInstall
	AskingForComfyUI
	Installing
	Listing // the files to remove
	AskingToRemove
	Deleting
	Removed
	Failed
	AskingToDeleteCopies
	ChangingCopies // their limit or folder
)

// Inviter is a PC that announces an invitation.
type Inviter struct{ Name, Address string }

// Dialog is the state of the current operation.
type Dialog struct {
	Step Step
	// Action is the id that started the operation, for AskingToLeave, Installing and Failed.
	Action string
	// Error is the cause of Failed, or of the last failed attempt.
	Error                   string
	Peer, AttemptID, Digits string
	Addresses               []string // of this PC's invitation
	Inviters                []Inviter
	Items                   []string
	Progress                screen.Progress
	Proposal                Proposal // for AskingToInstall and AskingForComfyUI
	IsCoordinator           bool     // for AskingToLeave
}

// Node is a PC of the cluster.
type Node struct {
	Name, Version string
	GPUs          []string
	IsAbsent      bool
	CannotHelp    bool // it is unreachable, or a fault leaves it without a GPU
	IsPaused      bool
	HasFullGPU    bool   // other programs hold GPU memory that a model needs
	HasClosedPort bool   // a connection to or from it has failed
	AutoPause     string // the cause of an automatic pause
	Problems      []screen.Problem
	// IsPausedForGame is true if the cause of the automatic pause is a busy GPU.
	IsPausedForGame bool
	// HasOtherProtocol is true if its version cannot work with the first PC's. Problems then has the fix.
	HasOtherProtocol bool
	// LacksComfyUI and RefusesJobs are the causes for which a sharing PC takes no queued prompts.
	LacksComfyUI, RefusesJobs bool
}

// Cluster is the result of the last poll.
type Cluster struct {
	IsReachable bool
	Self        *Node // nil until this PC's agent has registered
	Others      []Node
}

// MaxCrashes is the number of exits in a row from which the user sees the error.
const MaxCrashes = 3

// Child describes the supervised `up` or `agent`.
type Child struct {
	IsRunning bool
	IsRemoved bool // the cluster has refused this PC's identity, and has not accepted it since
	Crashes   int
	Problem   screen.Problem // of the last exit
	Cluster   Cluster

	IsUnresponsive bool
	WrongClock     *WrongClock // nil unless the date keeps this PC from connecting
	Damage         *Damage     // nil unless the database is damaged
	ReplacedPorts  []int       // that the child uses because other programs had the defaults
}

// Facts are the inputs of Describe.
type Facts struct {
	Role          Role
	Inviter       string // name of the first PC, on a second PC
	HasPeers      bool   // another PC may depend on this PC's cluster
	Joining       string // a PC that has paired and has not registered yet
	External      string // how distorch runs without the manager, such as "as a service"
	HasComfyUI    bool
	IsPage        bool // the screen is for the local page
	IsPaused      bool // by the user
	StartsAtLogin bool
	Firewall      []screen.Problem
	IsWindows     bool
	FirewallError string // of the last attempt to change the rules
	IsElevating   bool   // Windows' administrator prompt is open
	Dialog        Dialog
	Child         Child
	Owner         Owner

	// PublicNetwork is this PC's network if Windows' Public profile keeps other PCs out, and otherwise nil.
	PublicNetwork        *Network
	IsAskingAboutNetwork bool

	// IsSinglePC is true after "Use this PC's GPUs", while the node listens only on loopback.
	IsSinglePC bool
	// NetworkSetting names a setting of the user that opens a port of a single PC nevertheless.
	NetworkSetting string

	// CanRunJobs is true if this PC's ComfyUI can run jobs, and no setting of the user decides for whom.
	CanRunJobs bool
	JobConsent Consent
	// AllowsAllNodes is the separate consent to the nodes of all installed packs.
	AllowsAllNodes bool
	// HasAllNodesSetting is true if that value is a setting of the user, which the screen cannot change.
	HasAllNodesSetting bool

	OwnComfyUI OwnComfyUI
}
