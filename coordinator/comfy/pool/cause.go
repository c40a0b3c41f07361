// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import "strings"

// failureCause classifies an exception of the node pack. The zero value is any other exception.
type failureCause struct {
	needsLocalModel bool // the worker could run the prompt with ComfyUI's own loader
	isFirstStep     bool // the first forward failed, which places the deployment
	isUnreachable   bool // the worker has given up waiting for the cluster
	needsLine       bool // the node pack has no connection line, or its token is refused
}

// failureCauses maps the exception types of comfyui/errors.py. ComfyUI reports only an exception's
// type and text, so the type is the code.
var failureCauses = map[string]failureCause{
	"DistorchNeedsLocalModel":    {needsLocalModel: true},
	"DistorchFirstStepFailed":    {isFirstStep: true},
	"DistorchNotPlaced":          {needsLocalModel: true, isFirstStep: true},
	"DistorchClusterUnreachable": {isUnreachable: true},
	"DistorchNotConnected":       {needsLine: true},
}

// The pack's refusals end in this advice.
const (
	localModelAdvice = "use a local MODEL"
	ownLoaderAdvice  = "load the model with ComfyUI's own loader"
)

// withWorkerAdvice returns a refusal for a client whose own loader was replaced. The pack's advice
// to use that loader would not help such a client.
func withWorkerAdvice(text string, cause failureCause) string {
	const fix = "copy the model's file to a ComfyUI worker, which then runs it itself"
	replaced := strings.NewReplacer(localModelAdvice, fix, ownLoaderAdvice, fix).Replace(text)
	if replaced == text && !cause.isFirstStep {
		return strings.TrimSpace(text) + "; " + fix
	}
	return replaced
}

// menuProblem is the reason why the node pack's loader lists no model. Values other than these
// constants are codes of other errors, such as that of a cluster that is down.
type menuProblem string

// problemOption is the option of the loader's menu that holds a menuProblem.
const problemOption = "distorch_problem"

const (
	problemNone        menuProblem = ""
	problemPending     menuProblem = "pending" // the cluster has not answered yet
	problemNoLine      menuProblem = "no_connection"
	problemRefusedLine menuProblem = "unauthenticated"
)
