/* A client of libdrmaa.so. Its arguments are the control directory, and a directory for the jobs' files. */
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "drmaa.h"

static __thread char error[DRMAA_ERROR_STRING_BUFFER];
static const char *work;

#define ERROR error, sizeof error
#define CHECK(condition) check(condition, __LINE__, #condition)
#define GIVES(code, call) CHECK((call) == DRMAA_ERRNO_##code)
#define OK(call) GIVES(SUCCESS, call)
#define LIST(...) ((const char *[]){__VA_ARGS__, NULL})
#define SAME(a, b) CHECK(strcmp(a, b) == 0)

typedef char job_id[64];

static void check(int holds, int line, const char *text) {
    if (!holds) {
        fprintf(stderr, "line %d: %s (last diagnosis: %s)\n", line, text, error);
        exit(1);
    }
}

/* A template for a line of sh. `attributes` has names and values in turn. */
static drmaa_job_template_t *shell(const char *line, const char **attributes) {
    drmaa_job_template_t *jt;
    OK(drmaa_allocate_job_template(&jt, ERROR));
    OK(drmaa_set_attribute(jt, DRMAA_REMOTE_COMMAND, "/bin/sh", ERROR));
    OK(drmaa_set_vector_attribute(jt, DRMAA_V_ARGV, LIST("-c", line, "", "a  $b"), ERROR));
    OK(drmaa_set_attribute(jt, DRMAA_WD, work, ERROR));
    for (; attributes && *attributes; attributes += 2) OK(drmaa_set_attribute(jt, attributes[0], attributes[1], ERROR));
    return jt;
}

static int submit(char *job, drmaa_job_template_t *jt) {
    int code = drmaa_run_job(job, sizeof(job_id), jt, ERROR);
    OK(drmaa_delete_job_template(jt, NULL, 0));
    return code;
}

static int state(const char *job) {
    int found;
    OK(drmaa_job_ps(job, &found, ERROR));
    return found;
}

static void await_state(const char *job, int wanted) {
    while (state(job) != wanted) usleep(50000);
}

/* Waits for a job, and describes its end. */
static const char *end(const char *job) {
    static __thread char text[DRMAA_SIGNAL_BUFFER];
    int status, exited, signaled, aborted, code;
    OK(drmaa_wait(job, NULL, 0, &status, DRMAA_TIMEOUT_WAIT_FOREVER, NULL, ERROR));
    OK(drmaa_wifexited(&exited, status, ERROR));
    OK(drmaa_wifsignaled(&signaled, status, ERROR));
    OK(drmaa_wifaborted(&aborted, status, ERROR));
    OK(drmaa_wexitstatus(&code, status, ERROR));
    CHECK(exited + signaled + aborted == 1);
    snprintf(text, sizeof text, "%d", code);
    if (signaled) OK(drmaa_wtermsig(text, sizeof text, status, ERROR));
    return aborted ? "aborted" : text;
}

static const char *content(const char *path) {
    static char text[256];
    FILE *file = fopen(path, "r");
    CHECK(file != NULL);
    text[fread(text, 1, sizeof text - 1, file)] = 0;
    fclose(file);
    return text;
}

static void a_job_has_its_attributes_and_its_end_is_handed_out_once(void) {
    job_id job, ended;
    char value[DRMAA_ATTR_BUFFER];
    drmaa_attr_values_t *usage;
    int found = 0;
    drmaa_job_template_t *jt =
        shell("echo \"$1\" $A $JOB_NAME $NSLOTS; echo e >&2; exit 3",
              LIST(DRMAA_JOB_NAME, "mine", DRMAA_NATIVE_SPECIFICATION, "-N other -v A=other", DRMAA_JOB_CATEGORY, "wide",
                   DRMAA_OUTPUT_PATH, ":" DRMAA_PLACEHOLDER_WD "/o:1", DRMAA_JOIN_FILES, "y"));
    OK(drmaa_set_vector_attribute(jt, DRMAA_V_ENV, LIST("A=1,2"), ERROR));
    OK(drmaa_get_attribute(jt, DRMAA_JOB_NAME, value, 3, ERROR));
    SAME(value, "mi");
    OK(submit(job, jt));
    await_state(job, DRMAA_PS_DONE);
    OK(drmaa_wait(DRMAA_JOB_IDS_SESSION_ANY, ended, sizeof ended, NULL, DRMAA_TIMEOUT_NO_WAIT, &usage, ERROR));
    SAME(ended, job);
    while (drmaa_get_next_attr_value(usage, value, sizeof value) == DRMAA_ERRNO_SUCCESS)
        found += strcmp(value, "exit_status=3.0000") == 0 || strncmp(value, "ru_wallclock=", 13) == 0;
    drmaa_release_attr_values(usage);
    CHECK(found == 2);
    SAME(content("o:1"), "a  $b 1,2 mine 2\ne\n");
    GIVES(INVALID_JOB, drmaa_wait(job, NULL, 0, NULL, 0, NULL, ERROR));
    GIVES(INVALID_JOB, drmaa_wait(DRMAA_JOB_IDS_SESSION_ANY, NULL, 0, NULL, 0, NULL, ERROR));
}

static void each_kind_of_end_is_told_apart(void) {
    job_id limited, missing, slurm;
    OK(submit(limited, shell("exec sleep 600", LIST(DRMAA_WCT_HLIMIT, "1"))));
    OK(submit(missing, shell("", LIST(DRMAA_REMOTE_COMMAND, "/no/such/program"))));
    OK(submit(slurm, shell("echo $SLURM_CPUS_PER_TASK; exit 100",
                           LIST(DRMAA_NATIVE_SPECIFICATION, "--cpus-per-task=2", DRMAA_OUTPUT_PATH, ":slurm"))));
    SAME(end(limited), "SIGKILL");
    SAME(end(missing), "aborted");
    SAME(end(slurm), "100");
    SAME(content("slurm"), "2\n");
    CHECK(state(limited) == DRMAA_PS_FAILED && state(missing) == DRMAA_PS_FAILED);
}

static void a_job_is_held_suspended_and_terminated(void) {
    job_id job, later;
    OK(submit(job, shell("touch up; exec sleep 600", LIST(DRMAA_JS_STATE, DRMAA_SUBMISSION_STATE_HOLD))));
    OK(submit(later, shell("", LIST(DRMAA_START_TIME, "2099/01/01 10:00"))));
    CHECK(state(job) == DRMAA_PS_USER_ON_HOLD && state(later) == DRMAA_PS_QUEUED_ACTIVE);
    GIVES(SUSPEND_INCONSISTENT_STATE, drmaa_control(job, DRMAA_CONTROL_SUSPEND, ERROR));
    GIVES(EXIT_TIMEOUT, drmaa_wait(job, NULL, 0, NULL, DRMAA_TIMEOUT_NO_WAIT, NULL, ERROR));
    OK(drmaa_control(job, DRMAA_CONTROL_RELEASE, ERROR));
    GIVES(EXIT_TIMEOUT, drmaa_synchronize(LIST(job), 1, 0, ERROR));
    while (access("up", F_OK) != 0) usleep(50000);
    GIVES(RESUME_INCONSISTENT_STATE, drmaa_control(job, DRMAA_CONTROL_RESUME, ERROR));
    OK(drmaa_control(job, DRMAA_CONTROL_SUSPEND, ERROR));
    await_state(job, DRMAA_PS_USER_SUSPENDED);
    OK(drmaa_control(job, DRMAA_CONTROL_RESUME, ERROR));
    await_state(job, DRMAA_PS_RUNNING);
    OK(drmaa_control(DRMAA_JOB_IDS_SESSION_ALL, DRMAA_CONTROL_TERMINATE, ERROR));
    SAME(end(job), "SIGKILL");
    SAME(end(later), "aborted");
}

static void each_task_of_a_bulk_job_is_a_job(void) {
    const char *directories[] = {work, NULL};
    char each[512];
    snprintf(each, sizeof each, "%s/d" DRMAA_PLACEHOLDER_INCR, work);
    directories[1] = each;
    CHECK(mkdir("d1", 0777) == 0 && mkdir("d3", 0777) == 0);
    for (int round = 0; round < 2; round++) {
        drmaa_job_ids_t *jobs;
        job_id job;
        int count;
        drmaa_job_template_t *jt = shell("echo $SGE_TASK_ID; exit $SGE_TASK_ID",
                                         LIST(DRMAA_WD, directories[round], DRMAA_OUTPUT_PATH, ":t" DRMAA_PLACEHOLDER_INCR));
        GIVES(INVALID_ARGUMENT, drmaa_run_bulk_jobs(&jobs, jt, 1, 2000000000, 1, ERROR));
        OK(drmaa_run_bulk_jobs(&jobs, jt, 1, 4, 2, ERROR));
        OK(drmaa_delete_job_template(jt, ERROR));
        OK(drmaa_get_num_job_ids(jobs, &count));
        CHECK(count == 2);
        OK(drmaa_synchronize(LIST(DRMAA_JOB_IDS_SESSION_ALL), DRMAA_TIMEOUT_WAIT_FOREVER, round, ERROR));
        while (drmaa_get_next_job_id(jobs, job, sizeof job) != DRMAA_ERRNO_NO_MORE_ELEMENTS) {
            if (round == 0) SAME(end(job), strchr(job, '.') + 1);
            GIVES(INVALID_JOB, drmaa_wait(job, NULL, 0, NULL, 0, NULL, ERROR));
        }
        drmaa_release_job_ids(jobs);
        SAME(content(round == 0 ? "t3" : "d3/t3"), "3\n");
    }
}

static void *wait_for_any(void *result) {
    strcpy(result, end(DRMAA_JOB_IDS_SESSION_ANY));
    return NULL;
}

static void a_wait_sees_the_job_of_another_thread(void) {
    job_id held, quick, result;
    pthread_t thread;
    OK(submit(held, shell("", LIST(DRMAA_JS_STATE, DRMAA_SUBMISSION_STATE_HOLD))));
    CHECK(pthread_create(&thread, NULL, wait_for_any, result) == 0);
    CHECK(state(held) == DRMAA_PS_USER_ON_HOLD);
    OK(submit(quick, shell("exit 7", NULL)));
    CHECK(pthread_join(thread, NULL) == 0);
    SAME(result, "7");
}

static void errors_have_their_own_codes(void) {
    job_id job;
    int found;
    GIVES(DENIED_BY_DRM, submit(job, shell("", LIST(DRMAA_NATIVE_SPECIFICATION, "-q nosuch"))));
    CHECK(strstr(error, "nosuch") != NULL);
    GIVES(DENIED_BY_DRM, submit(job, shell("", LIST(DRMAA_NATIVE_SPECIFICATION, "-pe smp 99"))));
    GIVES(DENIED_BY_DRM, submit(job, shell("", LIST(DRMAA_JOB_CATEGORY, "../queues.toml"))));
    GIVES(INVALID_ATTRIBUTE_FORMAT, submit(job, shell("", LIST(DRMAA_START_TIME, "soon"))));
    GIVES(INVALID_JOB, drmaa_job_ps("999", &found, ERROR));
    GIVES(INVALID_JOB, drmaa_control("999", DRMAA_CONTROL_TERMINATE, ERROR));
    GIVES(INVALID_JOB, drmaa_wait("999", NULL, 0, NULL, DRMAA_TIMEOUT_WAIT_FOREVER, NULL, ERROR));
    GIVES(INVALID_ARGUMENT, drmaa_job_ps(NULL, &found, ERROR));
    setenv("BRICKYARD_PROGRAM", "/bin/false", 1);
    GIVES(DRM_COMMUNICATION_FAILURE, drmaa_job_ps("1", &found, ERROR));
}

int main(int count, char **args) {
    char contact[DRMAA_CONTACT_BUFFER];
    CHECK(count == 3 && chdir(work = args[2]) == 0);
    alarm(150);
    GIVES(NO_ACTIVE_SESSION, drmaa_exit(ERROR));
    GIVES(INVALID_CONTACT_STRING, drmaa_init("/no/such/mount", ERROR));
    OK(drmaa_init(args[1], ERROR));
    GIVES(ALREADY_ACTIVE_SESSION, drmaa_init(args[1], ERROR));
    OK(drmaa_get_contact(contact, sizeof contact, ERROR));
    SAME(contact, args[1]);
    a_job_has_its_attributes_and_its_end_is_handed_out_once();
    each_kind_of_end_is_told_apart();
    a_job_is_held_suspended_and_terminated();
    each_task_of_a_bulk_job_is_a_job();
    /* The kernel now collects the library's children. */
    signal(SIGCHLD, SIG_IGN);
    a_wait_sees_the_job_of_another_thread();
    OK(drmaa_exit(ERROR));
    /* Another session finds the jobs of the first. */
    OK(drmaa_init(contact, ERROR));
    SAME(end("1"), "3");
    errors_have_their_own_codes();
    OK(drmaa_exit(ERROR));
    puts("passed");
    return 0;
}
