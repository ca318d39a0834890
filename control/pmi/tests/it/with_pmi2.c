/* Uses Slurm's libpmi2. Each rank prints the next rank's value, a value of its host, its neighbours and the hosts' pattern. */
#include <slurm/pmi2.h>
#include <stdio.h>
#include <stdlib.h>

#define CHECK(call) if ((call) != PMI2_SUCCESS) { fprintf(stderr, "%s has failed\n", #call); exit(1); }

int main(void) {
    int spawned, size, rank, application, length, found, place, places;
    char name[256], key[32], own[32], next[32], shared[32], left[32], right[32], pattern[PMI2_MAX_VALLEN];
    CHECK(PMI2_Init(&spawned, &size, &rank, &application));
    CHECK(PMI2_Job_GetId(name, sizeof name));
    sprintf(key, "key%d", rank);
    sprintf(own, "v;%d", rank);
    CHECK(PMI2_KVS_Put(key, own));
    CHECK(PMI2_KVS_Fence());
    sprintf(key, "key%d", (rank + 1) % size);
    CHECK(PMI2_KVS_Get(name, PMI2_ID_NULL, key, next, sizeof next, &length));
    if (rank % 2 == 0) CHECK(PMI2_Info_PutNodeAttr("shared", own));
    CHECK(PMI2_Info_GetNodeAttr("shared", shared, sizeof shared, &found, 1));
    CHECK(PMIX_Ring(own, &place, &places, left, right, sizeof left));
    CHECK(PMI2_Info_GetJobAttr("PMI_process_mapping", pattern, sizeof pattern, &found));
    printf("%d/%d %s %s %s %s %s\n", place, places, next, shared, left, right, pattern);
    CHECK(PMI2_Finalize());
}
