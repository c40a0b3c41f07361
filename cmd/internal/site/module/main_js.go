// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Command module is the planner as a WebAssembly module, for the static hardware guide.
//
// It defines the global function distorchPlan, which takes the body of POST /v1/what-if as a string and returns the
// body of the response. A call cannot be interrupted, so pages run the module in a worker that they can end.
package main

import (
	"encoding/json"
	"errors"
	"syscall/js"

	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/placement/planner/advisor"
)

func main() {
	js.Global().Set("distorchPlan", js.FuncOf(func(_ js.Value, args []js.Value) any {
		text, err := answer(args)
		if err != nil {
			text, _ = json.Marshal(map[string]map[string]string{"error": {"code": "bad_request", "message": err.Error()}}) // strings always encode
		}
		return string(text)
	}))
	select {}
}

func answer(args []js.Value) ([]byte, error) {
	if len(args) != 1 || args[0].Type() != js.TypeString {
		return nil, errors.New("distorchPlan takes one argument: the question as a JSON string")
	}
	q, err := advisor.ParseQuestion([]byte(args[0].String()))
	if err != nil {
		return nil, err
	}
	a, err := advisor.Advisor{Tables: reconcile.Tables, GPUTables: reconcile.GPUTables}.Answer(q)
	if err != nil {
		return nil, err
	}
	return json.Marshal(a)
}
