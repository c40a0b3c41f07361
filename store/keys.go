// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"google.golang.org/protobuf/types/known/wrapperspb"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
)

// The kinds of records, and who may write each:
//
//	nodes/<id>                 that agent, under its lease
//	links/<id>                 that agent, under its lease
//	models/<id>                anyone, once; then the leader, by Fenced: its graph
//	holders/<model>/<node>     that agent, under its lease
//	copies/<model>/<node>      the leader, by Fenced; agents cannot read them
//	copy-requests/<id>/<node>  a coordinator, for a while; the leader deletes it; agents cannot read them
//	file-names/<kind>          the leader, by Fenced; agents cannot read them
//	deployments/<name>/spec    a coordinator, by Update
//	deployments/<name>/plan    the leader, by Replace
//	deployments/<name>/next    the leader, by WriteNext: what takes the plan's place once it is loaded
//	observed/<name>/<node>     that agent, under its lease
//	tokens/<id>, names/<name>  a coordinator; agents cannot read them
//	comfy/workers/<name>       a coordinator; agents cannot read them
//	clients/<name>             a coordinator; agents cannot read them
//	client-machines/<name>     a coordinator
//	codes/<hash>               a coordinator; agents cannot read them
//	left/<id>                  the leader; agents cannot read them
//	removed/<id>               a coordinator, by RemoveNode or RepeatRemoval
//	pods/<name>                a coordinator, by ClaimForPod; agents cannot read them
//	measured/<name>            a coordinator, for that agent; agents cannot read them
//	cluster/id                 a coordinator, by Own, where the etcd is not its own; agents cannot read it
//	cluster/restored           a restore, by Renew; agents cannot read it
//	cluster/storage-version    a coordinator, by a migration; agents cannot read it
//	cordons/<id>               a coordinator; agents cannot read them
//	coordinators/<id>          that coordinator; agents cannot read them
//	blames/<node>/<peer or ->  a coordinator, for a while; agents cannot read them
//	claims/<name>/<id>         that coordinator, under its lease; agents cannot read them
//	frees/<name>               a coordinator; the leader deletes it; agents cannot read them
//	comfy/connections/<client> a coordinator; agents cannot read them
//	dispatchers/<queue>        a coordinator, by ClaimQueue; agents cannot read them
//	quality/<id>               a coordinator; agents cannot read them
const (
	kindNodes       = "nodes"
	kindLinks       = "links"
	kindModels      = "models"
	kindHolders     = "holders"
	kindCopies      = "copies"
	kindFileNames   = "file-names"
	kindDeployments = "deployments"
	kindObserved    = "observed"
	kindTokens      = "tokens"
	kindTokensLive  = "tokens-live"
	kindNames       = "names"
	kindComfy       = "comfy"
	kindClients     = "clients"
	kindMachines    = "client-machines"
	kindCodes       = "codes"
	kindLeft        = "left"
	kindRemoved     = "removed"
	kindPods        = "pods"
	kindMeasured    = "measured"
	kindOwner       = "cluster"
	kindCordons     = "cordons"
	kindQuarantines = "blames"
	kindClaims      = "claims"
	kindFrees       = "frees"
	kindQuality     = "quality"

	kindCoordinators = "coordinators"
	kindCopyRequests = "copy-requests"

	partSpec = "spec"
	partPlan = "plan"
	partNext = "next"

	partWorkers = "workers"
)

// NodeKey is an agent's record of itself.
func NodeKey(id string) Key[*distorchv1.NodeRecord] {
	return newKey[*distorchv1.NodeRecord](kindNodes, id)
}

// Nodes are all agents that are registered.
func Nodes() Prefix[*distorchv1.NodeRecord] {
	return newPrefix[*distorchv1.NodeRecord]("", kindNodes)
}

// LinkKey is what an agent measured of its network.
func LinkKey(id string) Key[*distorchv1.LinkRecord] {
	return newKey[*distorchv1.LinkRecord](kindLinks, id)
}

// ModelKey is a checkpoint's record; write it with Create, a correction with Fenced.
func ModelKey(id string) Key[*distorchv1.ModelRecord] {
	return newKey[*distorchv1.ModelRecord](kindModels, id)
}

// HolderKey says that a node has a checkpoint.
func HolderKey(model, node string) Key[*distorchv1.HolderRecord] {
	return newKey[*distorchv1.HolderRecord](kindHolders, model, node)
}

// CopyKey is the progress or failure of a model's background copy to a node.
func CopyKey(model, node string) Key[*distorchv1.BackgroundCopy] {
	return newKey[*distorchv1.BackgroundCopy](kindCopies, model, node)
}

// CopyRequestKey is a client's request for background copies to a node. id identifies the list of files.
func CopyRequestKey(id, node string) Key[*distorchv1.CopyRequest] {
	return newKey[*distorchv1.CopyRequest](kindCopyRequests, id, node)
}

// FileNamesKey is the history of the file names in one kind of ComfyUI's folders.
func FileNamesKey(kind string) Key[*distorchv1.FileNameHistory] {
	return newKey[*distorchv1.FileNameHistory](kindFileNames, kind)
}

// Models are all checkpoints and LoRAs that nodes have or had.
func Models() Prefix[*distorchv1.ModelRecord] {
	return newPrefix[*distorchv1.ModelRecord]("", kindModels)
}

// AllHolders are the holders of every checkpoint.
func AllHolders() Prefix[*distorchv1.HolderRecord] {
	return newPrefix[*distorchv1.HolderRecord]("", kindHolders)
}

// Holders are the nodes that have a checkpoint.
func Holders(model string) Prefix[*distorchv1.HolderRecord] {
	return newPrefix[*distorchv1.HolderRecord]("", kindHolders, model)
}

// QualityKey is the record of one quality report.
func QualityKey(id string) Key[*distorchv1.QualityReport] {
	return newKey[*distorchv1.QualityReport](kindQuality, id)
}

// QualityReports are all stored quality reports.
func QualityReports() Prefix[*distorchv1.QualityReport] {
	return newPrefix[*distorchv1.QualityReport]("", kindQuality)
}

// SpecKey is what an operator wants; write it with Update.
func SpecKey(deployment string) Key[*distorchv1.DeploymentSpec] {
	return newKey[*distorchv1.DeploymentSpec](kindDeployments, deployment, partSpec)
}

// Specs are all deployments.
func Specs() Prefix[*distorchv1.DeploymentSpec] {
	return newPrefix[*distorchv1.DeploymentSpec](partSpec, kindDeployments)
}

// PlanKey is a deployment's plan; write it with Replace.
func PlanKey(deployment string) Key[*distorchv1.Plan] {
	return newKey[*distorchv1.Plan](kindDeployments, deployment, partPlan)
}

// Plans are all deployments' plans and next plans: what agents watch.
func Plans() Prefix[*distorchv1.Plan] {
	p := newPrefix[*distorchv1.Plan](partPlan, kindDeployments)
	p.other = partNext
	return p
}

// NextKey is the plan that a deployment gets when it is loaded; write it with WriteNext.
func NextKey(deployment string) Key[*distorchv1.Plan] {
	return newKey[*distorchv1.Plan](kindDeployments, deployment, partNext)
}

// nextObserved is what follows a deployment's name in what nodes say of its next plan.
const nextObserved = "~next"

// Observing is the name under which nodes say what they have loaded of a plan: the
// deployment's or, of the next plan, another one that no deployment can have.
func Observing(deployment string, next bool) string {
	if next {
		return deployment + nextObserved
	}
	return deployment
}

// ObservedKey is what a node has loaded of a deployment; see Observing.
func ObservedKey(deployment, node string) Key[*distorchv1.Observed] {
	return newKey[*distorchv1.Observed](kindObserved, deployment, node)
}

// ClientKey is a client of the HTTPS endpoint; write it with Update.
func ClientKey(name string) Key[*distorchv1.ClientRecord] {
	return newKey[*distorchv1.ClientRecord](kindClients, name)
}

// ClientMachineKey is the machine on which a client runs. Write it with Put.
func ClientMachineKey(name string) Key[*distorchv1.ClientMachine] {
	return newKey[*distorchv1.ClientMachine](kindMachines, name)
}

// ClientMachines are the machines of all clients. An agent reads them to learn whether its own PC sends requests.
func ClientMachines() Prefix[*distorchv1.ClientMachine] {
	return newPrefix[*distorchv1.ClientMachine]("", kindMachines)
}

// Clients are all clients of the HTTPS endpoint, expired ones too.
func Clients() Prefix[*distorchv1.ClientRecord] {
	return newPrefix[*distorchv1.ClientRecord]("", kindClients)
}

// CodeKey is the one-time code of a link to the page, by the code's SHA-256 in hex. Its record
// describes the session that the code is exchanged for.
func CodeKey(hash string) Key[*distorchv1.ClientRecord] {
	return newKey[*distorchv1.ClientRecord](kindCodes, hash)
}

// Codes are all unused one-time codes, including expired ones.
func Codes() Prefix[*distorchv1.ClientRecord] {
	return newPrefix[*distorchv1.ClientRecord]("", kindCodes)
}

// ComfyWorkerKey is a registered ComfyUI worker; write it with Create.
func ComfyWorkerKey(name string) Key[*distorchv1.ComfyWorkerRecord] {
	return newKey[*distorchv1.ComfyWorkerRecord](kindComfy, partWorkers, name)
}

// ComfyWorkers are all registered ComfyUI workers.
func ComfyWorkers() Prefix[*distorchv1.ComfyWorkerRecord] {
	return newPrefix[*distorchv1.ComfyWorkerRecord]("", kindComfy, partWorkers)
}

// LeftKey says since when a node is away; write it with Put.
func LeftKey(id string) Key[*distorchv1.LeftRecord] {
	return newKey[*distorchv1.LeftRecord](kindLeft, id)
}

// RemovedKey is a member whose certificate nobody takes any more; write it with Put.
func RemovedKey(id string) Key[*distorchv1.RemovedRecord] {
	return newKey[*distorchv1.RemovedRecord](kindRemoved, id)
}

// Removed are all of them: what every member watches.
func Removed() Prefix[*distorchv1.RemovedRecord] {
	return newPrefix[*distorchv1.RemovedRecord]("", kindRemoved)
}

// CordonKey keeps new stages off a node; write it with Put.
func CordonKey(id string) Key[*distorchv1.CordonRecord] {
	return newKey[*distorchv1.CordonRecord](kindCordons, id)
}

// CoordinatorKey is a coordinator's record of itself.
func CoordinatorKey(id string) Key[*distorchv1.CoordinatorRecord] {
	return newKey[*distorchv1.CoordinatorRecord](kindCoordinators, id)
}

// Coordinators are all coordinators, those that are away too.
func Coordinators() Prefix[*distorchv1.CoordinatorRecord] {
	return newPrefix[*distorchv1.CoordinatorRecord]("", kindCoordinators)
}

func tokenKey(id string) Key[*distorchv1.TokenRecord] {
	return newKey[*distorchv1.TokenRecord](kindTokens, id)
}

// tokenLiveKey exists as long as the token may be used, under a lease of the
// token's lifetime; its value says whose clock the token's record means.
func tokenLiveKey(id string) Key[*wrapperspb.StringValue] {
	return newKey[*wrapperspb.StringValue](kindTokensLive, id)
}

// nameKey holds the hash of the key that a node's name belongs to.
func nameKey(name string) Key[*wrapperspb.StringValue] {
	return newKey[*wrapperspb.StringValue](kindNames, name)
}
